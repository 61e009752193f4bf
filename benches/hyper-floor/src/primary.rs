//! The primary of write_floor.c. Its state is static, so only the one thread calls it.

use std::ffi::{CString, c_char, c_uint};
use std::time::Duration;

use crate::Failure;

unsafe extern "C" {
    fn floor_begin(first_port: *const c_char, second_port: *const c_char);
    safe fn floor_beat() -> c_uint;
    pub safe fn floor_commit();
}

/// Opens the log in `dir`, connects to the replicas, and sends heartbeats from now on.
pub fn begin(dir: &str, first_port: &str, second_port: &str) -> Result<(), Failure> {
    std::env::set_current_dir(dir)?;
    let (first, second) = (CString::new(first_port)?, CString::new(second_port)?);
    // SAFETY: both strings end in NUL, and outlive the call.
    unsafe { floor_begin(first.as_ptr(), second.as_ptr()) };
    tokio::spawn(async {
        loop {
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            tokio::time::sleep(Duration::from_millis(floor_beat().into())).await;
        }
    });
    Ok(())
}
