//! Tells from an ELF header whether an executable runs in any image.

const X86_64: u64 = 62;
/// The type of the segment that names a dynamic loader.
const PT_INTERP: u64 = 3;

/// Returns why the executable may not run in an image for x86-64 Linux.
pub(crate) fn flaw(bytes: &[u8]) -> Option<&'static str> {
    let number = |offset: u64, len: usize| {
        let field = bytes.get(usize::try_from(offset).ok()?..)?.get(..len)?;
        Some(
            field
                .iter()
                .rfold(0, |sum, byte| sum << 8 | u64::from(*byte)),
        )
    };
    if !bytes.starts_with(b"\x7fELF\x02\x01") || number(18, 2) != Some(X86_64) {
        return Some("is not for x86-64 Linux");
    }
    let segment_type = |index: u64| number(number(32, 8)?.checked_add(index * number(54, 2)?)?, 4);
    let mut segments = 0..number(56, 2).unwrap_or(0);
    let is_dynamic = segments.any(|index| segment_type(index) == Some(PT_INTERP));
    is_dynamic.then_some("is not static")
}
