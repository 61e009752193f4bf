//! Compiles the crate `litefs-preload` into the shared object that the binary carries.
//!
//! Stable Cargo cannot give one crate the file that another has built. So this calls `rustc`.

use std::env;
use std::path::Path;
use std::process::Command;

const SOURCES: &str = "../preload/src";

/// `RUSTFLAGS` and the profile are left out: they are for the binary, which may be static.
const FLAGS: [&str; 11] = [
    "--edition=2024",
    "--crate-type=cdylib",
    "--crate-name=litefs_preload",
    "-Copt-level=2",
    "-Clto",
    "-Cpanic=abort",
    "-Cstrip=symbols",
    // The C library unwinds a cancelled thread through these frames (pthread_cancel(3)).
    "-Cforce-unwind-tables",
    // A target with musl is static by default, and would make no shared object.
    "-Ctarget-feature=-crt-static",
    "-Clink-arg=-nostdlib",
    // The link fails if the library needs a symbol of another file. Its own calls stay within it.
    "-Clink-arg=-Wl,-z,defs,-Bsymbolic",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={SOURCES}");
    let linker = env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}"));
    let status = Command::new(env::var("RUSTC")?)
        .args(FLAGS)
        .args(linker)
        .args(["--target", &env::var("TARGET")?, "-o"])
        .arg(Path::new(&env::var("OUT_DIR")?).join("preload.so"))
        .arg(Path::new(SOURCES).join("lib.rs"))
        .status()?;
    match status.success() {
        true => Ok(()),
        false => Err(format!("compile {SOURCES}: {status}").into()),
    }
}
