//! Reads the objects that the loader has mapped (elf(5), dl_iterate_phdr(3)).

use core::ffi::{c_char, c_int, c_void};
use core::ops::Range;
use core::sync::atomic::{AtomicUsize, Ordering};

use crate::sys::{Call, bytes_of};

const PT_LOAD: u32 = 1;
const PT_DYNAMIC: u32 = 2;
const PT_GNU_RELRO: u32 = 0x6474_e552;
const PF_W: u32 = 2;
pub(crate) const DT_STRTAB: usize = 5;
pub(crate) const DT_SYMTAB: usize = 6;
const DT_RELA: usize = 7;
const DT_RELASZ: usize = 8;
const DT_PLTRELSZ: usize = 2;
const DT_JMPREL: usize = 23;
/// The relocations of the global offset table: `GLOB_DAT` and `JUMP_SLOT`.
const IMPORTS: [usize; 2] = match cfg!(target_arch = "x86_64") {
    true => [6, 7],
    false => [1025, 1026],
};
const PROT_READ: usize = 1;
const PROT_WRITE: usize = 2;
/// The relocation that stores a symbol's address: `R_X86_64_64`, or `R_AARCH64_ABS64`.
const ABSOLUTE: usize = if cfg!(target_arch = "x86_64") { 1 } else { 257 };

/// The first fields of `struct dl_phdr_info`. Only the loader makes one.
#[repr(C)]
pub(crate) struct Object {
    pub(crate) base: usize,
    name: *const c_char,
    segments: *const Segment,
    segment_count: u16,
}

/// The function that `dl_iterate_phdr` calls for each object. No object is unmapped meanwhile.
pub(crate) type Visitor = extern "C" fn(&Object, usize, *mut c_void) -> c_int;

/// `Elf64_Phdr`.
#[repr(C)]
struct Segment {
    kind: u32,
    flags: u32,
    offset: usize,
    address: usize,
    physical_address: usize,
    file_len: usize,
    len: usize,
    alignment: usize,
}

/// `Elf64_Rela`.
#[repr(C)]
struct Relocation {
    offset: usize,
    info: usize,
    addend: isize,
}

/// `Elf64_Sym`.
#[repr(C)]
pub(crate) struct Symbol {
    pub(crate) name_offset: u32,
    pub(crate) info: u8,
    other: u8,
    /// Zero if another object defines the symbol.
    pub(crate) section: u16,
    pub(crate) value: usize,
    len: usize,
}

/// A variable that the loader fills with the address of a symbol.
pub(crate) struct Slot<'a> {
    name: *const c_char,
    offset: usize,
    /// Nothing if the variable cannot be written.
    pub(crate) value: Option<&'a AtomicUsize>,
}

impl Slot<'_> {
    /// Returns the bytes of the symbol's name.
    pub(crate) fn name(&self) -> impl Iterator<Item = u8> {
        // SAFETY: the string table ends each name with a zero.
        unsafe { bytes_of(self.name) }
    }
}

impl Object {
    /// Returns the variables that hold a symbol's address. Calls through the PLT have none.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot<'_>> {
        self.slots_of(self.relocations(DT_RELA, DT_RELASZ), &[ABSOLUTE])
    }

    /// Returns the entries through which the object calls the functions of others.
    pub(crate) fn imports(&self) -> impl Iterator<Item = Slot<'_>> {
        let tables = [(DT_RELA, DT_RELASZ), (DT_JMPREL, DT_PLTRELSZ)].into_iter();
        tables.flat_map(|(table, len)| self.slots_of(self.relocations(table, len), &IMPORTS))
    }

    /// Sets one of the [`imports`](Self::imports). The loader protects the pages that end within
    /// `PT_GNU_RELRO` (`_dl_protect_relro` in elf/dl-reloc.c).
    pub(crate) fn rebind(&self, import: &Slot<'_>, function: usize) {
        let Some(page_len) = crate::next::page_len() else {
            return;
        };
        let page_of = |offset: usize| self.base.wrapping_add(offset) & !(page_len - 1);
        let page = page_of(import.offset);
        let is_protected = (self.segments(PT_GNU_RELRO, 0))
            .any(|it| (page_of(it.start)..page_of(it.end)).contains(&page));
        // SAFETY: the page has only data, which stays readable. The entry is an aligned word.
        unsafe {
            let protect = |how| !is_protected || Call::MPROTECT.with([page, page_len, how]).is_ok();
            if protect(PROT_READ | PROT_WRITE) {
                let entry = self.base.wrapping_add(import.offset) as *mut usize;
                AtomicUsize::from_ptr(entry).store(function, Ordering::Release);
                protect(PROT_READ);
            }
        }
    }

    fn slots_of<'a>(
        &'a self,
        relocations: &'a [Relocation],
        kinds: &'a [usize],
    ) -> impl Iterator<Item = Slot<'a>> {
        let tables = self.table(DT_SYMTAB).zip(self.table(DT_STRTAB));
        relocations.iter().filter_map(move |relocation| {
            let kind = relocation.info & 0xffff_ffff;
            let is_address = kinds.contains(&kind) && relocation.addend == 0;
            let (symbols, names) = tables.filter(|_| is_address)?;
            // SAFETY: the upper half of `info` is an index into the symbol table.
            let symbol = unsafe { &*(symbols as *const Symbol).add(relocation.info >> 32) };
            Some(Slot {
                name: (names + symbol.name_offset as usize) as *const c_char,
                offset: relocation.offset,
                value: self.variable(relocation.offset),
            })
        })
    }

    pub(crate) fn contains(&self, address: usize) -> bool {
        let offset = address.wrapping_sub(self.base);
        self.segments(PT_LOAD, 0).any(|it| it.contains(&offset))
    }

    /// Returns the word at an offset, unless the loader makes it read-only.
    fn variable(&self, offset: usize) -> Option<&AtomicUsize> {
        let is_in = |kind, flags| self.segments(kind, flags).any(|it| it.contains(&offset));
        let is_writable = is_in(PT_LOAD, PF_W) && !is_in(PT_GNU_RELRO, 0);
        let address = self.base.wrapping_add(offset) as *mut usize;
        // SAFETY: the word is aligned, and stays writable for as long as the object is mapped.
        (is_writable && address.is_aligned()).then(|| unsafe { AtomicUsize::from_ptr(address) })
    }

    /// Returns the offsets of the segments that have a kind and these flags.
    fn segments(&self, kind: u32, flags: u32) -> impl Iterator<Item = Range<usize>> {
        // SAFETY: the loader has this many headers there.
        let all = (0..self.segment_count).map(|index| unsafe { &*self.segments.add(index.into()) });
        all.filter(move |segment| segment.kind == kind && segment.flags & flags == flags)
            .map(|segment| segment.address..segment.address + segment.len)
    }

    fn relocations(&self, table: usize, len: usize) -> &[Relocation] {
        let Some((address, len)) = self.table(table).zip(self.entry(len)) else {
            return &[];
        };
        let count = len / size_of::<Relocation>();
        // SAFETY: the dynamic section names this table, which the loader reads too.
        unsafe { core::slice::from_raw_parts(address as *const Relocation, count) }
    }

    /// Returns the address of a table. glibc has added the base if the dynamic section is writable
    /// (`elf_get_dynamic_info` in elf/get-dynamic-info.h), and musl has not.
    pub(crate) fn table(&self, tag: usize) -> Option<usize> {
        let value = self.entry(tag).filter(|value| *value != 0)?;
        let addresses = [value, self.base.wrapping_add(value)];
        addresses.into_iter().find(|it| self.contains(*it))
    }

    /// Returns a value of the dynamic section.
    fn entry(&self, tag: usize) -> Option<usize> {
        let section = self.segments(PT_DYNAMIC, 0).next()?;
        let first = self.base.wrapping_add(section.start) as *const [usize; 2];
        // SAFETY: the section is mapped, and consists of such pairs.
        let entries = (0..section.len() / 16).map(|index| unsafe { *first.add(index) });
        let mut entries = entries.take_while(|[found, _]| *found != 0);
        entries.find_map(|[found, value]| (found == tag).then_some(value))
    }
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::*;

    #[test]
    fn the_records_have_the_layout_of_the_c_library() {
        assert_eq!(size_of::<Segment>(), size_of::<libc::Elf64_Phdr>());
        assert_eq!(
            offset_of!(Segment, len),
            offset_of!(libc::Elf64_Phdr, p_memsz)
        );
        assert_eq!(size_of::<Symbol>(), size_of::<libc::Elf64_Sym>());
        let count_offset = offset_of!(libc::dl_phdr_info, dlpi_phnum);
        assert_eq!(offset_of!(Object, segment_count), count_offset);
    }

    type Function = unsafe extern "C" fn() -> libc::pid_t;
    static mut WRITABLE: Function = libc::getppid;
    static READ_ONLY: Function = libc::getpgrp;

    #[test]
    fn a_slot_is_found_by_its_name_and_has_a_value_only_if_it_is_writable() {
        static FOUND: AtomicUsize = AtomicUsize::new(0);
        let mut visit = |object: &Object| {
            for slot in object.slots() {
                let place = slot.value.map(|value| value.as_ptr().cast_const().cast());
                let is_named = |name: &str| slot.name().eq(name.bytes());
                let is_writable = is_named("getppid") && place == Some(&raw const WRITABLE);
                let is_read_only = is_named("getpgrp") && place.is_none();
                let found = usize::from(is_writable) | usize::from(is_read_only) << 1;
                FOUND.fetch_or(found, Ordering::Relaxed);
            }
        };
        std::hint::black_box((&raw mut WRITABLE, &READ_ONLY));
        crate::next::visit_objects(&mut visit);
        assert_eq!(FOUND.load(Ordering::Relaxed), 0b11);
    }
}
