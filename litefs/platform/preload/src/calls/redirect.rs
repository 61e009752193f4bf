//! Leads the calls of objects that are loaded with `RTLD_DEEPBIND` through this library.
//!
//! PHP's extension for curl is such an object. The loader has bound it, and all that it needs, to the
//! C library. So this module rewrites their tables of imported functions.

use core::ops::Range;

use super::wrappers;
use crate::elf::Object;
use crate::next;
use crate::symbols::Symbols;

/// Returns how many objects are loaded. The loader lists a new one last.
pub(crate) fn object_count() -> usize {
    let mut count = 0;
    next::visit_objects(&mut |_| count += 1);
    count
}

fn visit(indexes: &Range<usize>, visit: &mut dyn FnMut(&Object)) {
    let mut index = 0;
    next::visit_objects(&mut |object| {
        if indexes.contains(&index) {
            visit(object);
        }
        index += 1;
    });
}

/// Redirects the objects with these indexes. The loader must be done with them.
pub(crate) fn redirect(new: &Range<usize>) {
    // A bit for each wrapper whose name one of the objects has given to a function of its own.
    let mut taken = 0_u64;
    visit(new, &mut |object| {
        let symbols = Symbols::of(object);
        for (bit, wrapper) in wrappers::ALL.iter().enumerate() {
            let own = symbols
                .as_ref()
                .and_then(|it| it.function(wrapper.next.name));
            taken |= u64::from(own.is_some()) << bit;
        }
    });
    visit(new, &mut |object| {
        for import in object.imports() {
            let mut all = wrappers::ALL.iter().enumerate();
            if let Some((bit, wrapper)) = all.find(|(_, it)| it.next.is_named(|| import.name()))
                && taken & 1 << bit == 0
            {
                object.rebind(&import, wrapper.ours as usize);
            }
        }
    });
}
