//! A mount that only mirrors a directory. It shows what the kernel and this crate cost by
//! themselves, and so the most that litefs can reach.
//!
//! usage: mirror BACKING MOUNTPOINT [passthrough|writeback|direct] [locks]

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use fuse::{
    Caller, Errno, Flow, MountOptions, Op, OpenAnswer, OpenRequest, Serve, VirtualFile, Volume,
};

struct Plain {
    is_direct: bool,
}

impl Volume for Plain {
    fn virtual_file(&self, _path: &Path) -> Option<VirtualFile> {
        None
    }
    fn is_virtual_name(&self, _path: &Path) -> bool {
        false
    }
    fn virtual_names(&self, _dir: &Path) -> Vec<OsString> {
        Vec::new()
    }
    fn open_may_block(&self, _request: &OpenRequest<'_>) -> bool {
        false
    }
    fn open(&self, _request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        // Nothing protects these files, so no write has to ask for a lease first.
        let serve = match self.is_direct {
            true => Serve::Direct,
            false => Serve::SharedMemory,
        };
        Ok(OpenAnswer { serve, mark: 0 })
    }
    fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
    fn before(&self, _op: &Op<'_>, _caller: Caller) -> Result<Flow, Errno> {
        Ok(Flow::Proceed)
    }
    fn after(&self, _op: &Op<'_>, _caller: Caller) {}
}

fn main() -> std::io::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let mode = args.get(3).map_or("passthrough", String::as_str);
    let options = MountOptions {
        mount_point: args[2].clone().into(),
        backing: args[1].clone().into(),
        allow_other: false,
        passthrough: mode == "passthrough",
        threads: 4,
        user_space_locks: args.get(4).is_some_and(|locks| locks == "locks"),
    };
    fuse::clean_stale_mount(&options.mount_point)?;
    let mounted = fuse::mount(
        Arc::new(Plain {
            is_direct: mode == "direct",
        }),
        &options,
    )?;
    println!(
        "mounted, passthrough {}; end of input unmounts",
        mounted.passthrough()
    );
    std::io::stdin().lines().for_each(drop);
    mounted.unmount(true).map(drop)
}
