//! Drops the capabilities that a node does not need (capabilities(7)).

use std::io;

use rustix::thread::{
    CapabilitySet as Set, capabilities, remove_capability_from_bounding_set, set_capabilities,
};

/// docs/operate/security.md says what each is for.
const NEEDED: Set = Set::SYS_ADMIN
    .union(Set::LINUX_IMMUTABLE)
    .union(Set::SYS_PTRACE)
    .union(Set::DAC_OVERRIDE)
    .union(Set::CHOWN)
    .union(Set::FOWNER)
    .union(Set::FSETID)
    .union(Set::MKNOD)
    .union(Set::NET_BIND_SERVICE);

/// Drops them for this thread and for the threads that it starts, so call it before the first.
///
/// Programs in `exec` must get every capability that litefs was started with, for instance to
/// change their user. So a node that `has_programs` only switches the others off, and execve(2)
/// switches them on.
pub(super) fn drop_unneeded(has_programs: bool) -> io::Result<()> {
    let mut sets = capabilities(None)?;
    // Without this one, a process sees the open files only of processes whose capabilities it has
    // too (`cap_ptrace_access_check`, security/commoncap.c). `survivors` would miss programs.
    if !sets.effective.contains(Set::SYS_PTRACE) {
        return Ok(());
    }
    if !has_programs {
        if sets.effective.contains(Set::SETPCAP | Set::SYS_ADMIN) {
            let each = (0..u64::BITS).map(|bit| Set::from_bits_retain(1 << bit));
            each.filter(|one| sets.permitted.contains(*one) && !NEEDED.contains(*one))
                .try_for_each(remove_capability_from_bounding_set)?;
        }
        sets.permitted &= NEEDED;
        sets.inheritable &= NEEDED;
    }
    sets.effective &= NEEDED;
    Ok(set_capabilities(None, sets)?)
}
