//! Finds a function in a mapped object. `dlsym` would do that, but before glibc 2.34 it is in a file
//! that most programs lack.

use crate::elf::{DT_STRTAB, DT_SYMTAB, Object, Symbol};
use crate::sys::bytes_of;

const DT_HASH: usize = 4;
const DT_GNU_HASH: usize = 0x6fff_fef5;
const DT_VERSYM: usize = 0x6fff_fff0;
const STT_FUNC: u8 = 2;
/// Marks a version of a symbol that only old programs get.
const VERSYM_HIDDEN: u16 = 0x8000;

/// The symbols of an object, with the addresses of its tables.
pub(crate) struct Symbols<'a> {
    object: &'a Object,
    symbols: *const Symbol,
    names: usize,
    versions: Option<usize>,
    gnu_hash: Option<usize>,
    hash: Option<usize>,
}

impl Symbols<'_> {
    pub(crate) fn of(object: &Object) -> Option<Symbols<'_>> {
        Some(Symbols {
            object,
            symbols: object.table(DT_SYMTAB)? as *const Symbol,
            names: object.table(DT_STRTAB)?,
            versions: object.table(DT_VERSYM),
            gnu_hash: object.table(DT_GNU_HASH),
            hash: object.table(DT_HASH),
        })
    }

    /// Returns the address of the default version of a function, if the object defines it.
    pub(crate) fn function(&self, name: &str) -> Option<usize> {
        // SAFETY: the loader reads these tables in the same way (`do_lookup_x` in elf/dl-lookup.c).
        unsafe {
            let word = |table: usize, index: usize| *(table as *const u32).add(index) as usize;
            let Some(table) = self.gnu_hash else {
                // The second word of the older table is the number of symbols.
                return (0..word(self.hash?, 1)).find_map(|index| self.matching(index, name));
            };
            let [bucket_count, first, filter_len] = [0, 1, 2].map(|index| word(table, index));
            let buckets = table + 16 + 8 * filter_len;
            let step = |hash: u32, byte| hash.wrapping_mul(33).wrapping_add(u32::from(byte));
            let bucket = (name.bytes().fold(5381, step) as usize).checked_rem(bucket_count)?;
            let mut index = Some(word(buckets, bucket)).filter(|index| *index != 0)?;
            loop {
                let found = self.matching(index, name);
                // The lowest bit ends a chain.
                if found.is_some() || word(buckets, bucket_count + index - first) & 1 != 0 {
                    return found;
                }
                index += 1;
            }
        }
    }

    /// # Safety
    /// The object must have a symbol with this index.
    unsafe fn matching(&self, index: usize, name: &str) -> Option<usize> {
        // SAFETY: the versions have the indexes of the symbols, and each name ends with a zero.
        unsafe {
            let symbol = &*self.symbols.add(index);
            let version = (self.versions).map_or(0, |table| *(table as *const u16).add(index));
            let is_offered =
                symbol.section != 0 && symbol.info & 0xf == STT_FUNC && version < VERSYM_HIDDEN;
            let own_name = (self.names + symbol.name_offset as usize) as *const _;
            (is_offered && bytes_of(own_name).eq(name.bytes()))
                .then(|| self.object.base.wrapping_add(symbol.value))
        }
    }
}
