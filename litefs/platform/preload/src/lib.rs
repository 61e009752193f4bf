//! The library that `write-forwarding: sqlite-preload` loads into programs (adr/0027).
//!
//! No crate imports this one. The build script of `litefs-exec` compiles it into a shared object,
//! which the binary carries. Cargo only lints and tests it.
//!
//! | module | job |
//! |---|---|
//! | `exports` | the functions that take the place of the C library's |
//! | `locks` | decides what happens at a lock of SQLite |
//! | `writes` | hands the writes to a WAL to the mount, while it must hear them |
//! | `heard` | remembers whether it must |
//! | `mount` | the requests to the mount |
//! | `deep_bind` | reaches a SQLite that the loader has bound past this library |
//! | `elf` | reads the objects that the loader has mapped |
//! | `next` | finds the C library's own functions |
//! | `sys` | system calls without a C library |
//! | `runtime` | what compiled code needs in place of `std` |
//!
//! Each child of the application loads the library, so all code here keeps these rules:
//! - It needs no symbol of another file. One file then serves glibc, musl, and programs without a C
//!   library. The linker checks that.
//! - It allocates nothing, and takes no mutex. So it may run in a signal handler, and after `vfork`.
//!   Only `dlopen` may not, like the C library's.
//! - It leaves no descriptor open, starts no thread, prints nothing, and does not panic.

#![cfg_attr(not(test), no_std)]
#![cfg_attr(
    not(test),
    warn(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
compile_error!("litefs runs on x86-64 and arm64");

mod deep_bind;
mod elf;
mod exports;
mod heard;
mod locks;
mod mount;
mod next;
#[cfg(not(test))]
mod runtime;
mod sys;
mod writes;
