//! Reaches a SQLite that is loaded with `RTLD_DEEPBIND`, as PHP's extensions and Prisma's engine are.
//!
//! That flag binds an object to its own C library, past this one. Programs set it to keep libraries
//! apart, so it stays. But SQLite keeps its system calls in a writable table (`aSyscall` in
//! os_unix.c), and this module *mends* that table after the load.

use core::ffi::c_int;
use core::sync::atomic::{AtomicUsize, Ordering};

use crate::elf::Object;
use crate::next::Next;

/// glibc's flag. musl has no such flag, and ignores this bit.
const RTLD_DEEPBIND: c_int = 8;

/// A function of this library, and the one to which it passes its calls.
pub(crate) struct Replacement {
    pub(crate) next: &'static Next,
    pub(crate) ours: usize,
}

/// Returns whether the library makes a call of `dlopen` itself, so that it can mend afterwards.
///
/// glibc finds the caller by the return address. It searches a bare name by the caller's `RUNPATH`,
/// and takes `$ORIGIN` from the caller. Any other path does not depend on the caller, nor do the
/// files that it needs (`__RTLD_CALLMAP` in elf/dl-load.c).
pub(crate) fn is_ours_to_open(path: impl Iterator<Item = u8> + Clone, flags: c_int) -> bool {
    let has = |wanted| path.clone().any(|byte| byte == wanted);
    flags & RTLD_DEEPBIND != 0 && has(b'/') && !has(b'$')
}

/// Mends an object's table, if it has one. The last of `replacements` is `fcntl`.
pub(crate) fn mend(object: &Object, replacements: &[Replacement]) {
    mend_slots(replacements, |next| {
        let slots = object.slots();
        (slots.filter(|slot| next.is_named(|| slot.name()))).map(|slot| slot.value)
    });
}

/// Mends all slots or none, since a SQLite that tells of its locks must relay its writes too.
///
/// A slot may change only if it holds the function to which ours passes its calls. So an object
/// stays as it is if it is bound to another library, or another thread is still relocating it.
fn mend_slots<'a, I: Iterator<Item = Option<&'a AtomicUsize>>>(
    replacements: &[Replacement],
    slots_of: impl Fn(&'static Next) -> I,
) {
    let may_change = |Replacement { next, ours }: &Replacement| {
        let is_known = |value| value == *ours || Some(value) == next.address();
        slots_of(next).all(|slot| slot.is_some_and(|slot| is_known(slot.load(Ordering::Relaxed))))
    };
    let has_table =
        (replacements.last()).is_some_and(|fcntl| slots_of(fcntl.next).next().is_some());
    if has_table && replacements.iter().all(may_change) {
        for Replacement { next, ours } in replacements {
            (slots_of(next).flatten()).for_each(|slot| slot.store(*ours, Ordering::Release));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::next::{DLOPEN, FCNTL};

    #[test]
    fn only_a_deep_load_that_does_not_depend_on_its_caller_is_ours() {
        let deep = libc::RTLD_DEEPBIND | libc::RTLD_LAZY;
        for (path, flags, is_ours) in [
            ("/usr/lib/php/sqlite3.so", deep, true),
            ("./engine.node", deep, true),
            ("/usr/lib/php/sqlite3.so", libc::RTLD_NOW, false),
            ("libsqlite3.so.0", deep, false),
            ("$ORIGIN/engine.so", deep, false),
            ("", deep, false),
        ] {
            assert_eq!(is_ours_to_open(path.bytes(), flags), is_ours, "{path}");
        }
    }

    #[test]
    fn all_slots_are_mended_or_none() {
        let replacements =
            [(&DLOPEN, 1), (&FCNTL, 2)].map(|(next, ours)| Replacement { next, ours });
        let [other, fcntl] = [&DLOPEN, &FCNTL].map(Next::address);
        // `None` is a slot that cannot be written.
        type Slots<'a> = &'a [Option<usize>];
        let cases: [(Slots<'_>, Slots<'_>, bool); 7] = [
            (&[other], &[fcntl, fcntl], true),
            (&[], &[fcntl], true),
            (&[Some(1)], &[fcntl], true),
            (&[other], &[], false),
            (&[Some(0)], &[fcntl], false),
            (&[other], &[Some(99)], false),
            (&[None], &[fcntl], false),
        ];
        for (others, fcntls, is_mended) in cases {
            let before = [others, fcntls];
            let slots = before.map(|all| Vec::from_iter(all.iter().map(|it| it.map(Into::into))));
            mend_slots(&replacements, |next| {
                let index = usize::from(std::ptr::eq(next, &FCNTL));
                slots[index].iter().map(Option::as_ref)
            });
            for ((slots, before), ours) in slots.into_iter().zip(before).zip(1..) {
                for (slot, before) in slots.into_iter().zip(before) {
                    let expected = if is_mended { Some(ours) } else { *before };
                    let found = slot.map(AtomicUsize::into_inner);
                    assert_eq!(found, expected, "{others:?}, {fcntls:?}");
                }
            }
        }
    }
}
