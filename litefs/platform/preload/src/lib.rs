//! The library that litefs loads into programs, for `write-forwarding: sqlite-preload` (adr/0027)
//! and for `durability: gated` (adr/0029).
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
//! | `terms` | what the mount asks of this process |
//! | `calls` | makes connections, children and the exit wait for commits |
//! | `deep_bind` | reaches a SQLite that the loader has bound past this library |
//! | `elf`, `symbols` | read the objects that the loader has mapped |
//! | `next` | finds the C library's own functions |
//! | `atomic`, `descriptors` | state that threads share |
//! | `sys` | system calls without a C library |
//! | `runtime` | what compiled code needs in place of `std` |
//!
//! Each child of the application loads the library, so all code here keeps these rules:
//! - It needs no symbol of another file. One file then serves glibc, musl, and programs without a C
//!   library. The linker checks that.
//! - It allocates nothing, and takes no mutex. So it may run in a signal handler, and after `vfork`.
//!   Only `dlopen` may not, like the C library's.
//! - It leaves no descriptor open, starts no thread, and does not panic. It prints only why it ends
//!   a process.

#![cfg_attr(not(test), no_std)]
#![cfg_attr(
    not(test),
    warn(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
compile_error!("litefs runs on x86-64 and arm64");

mod atomic;
mod calls;
mod deep_bind;
mod descriptors;
mod elf;
mod exports;
mod heard;
mod locks;
mod mount;
mod next;
#[cfg(not(test))]
mod runtime;
mod symbols;
mod sys;
mod terms;
mod writes;
