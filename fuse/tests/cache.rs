//! Tests the daemon's reads of a file whose newest bytes are in the kernel's cache.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litefs_fuse::{
    Caller, Current, CurrentMetadata, Errno, Flow, MountOptions, Op, OpenAnswer, OpenRequest,
    Serve, VirtualFile, Volume,
};
use parking_lot::Mutex;

/// Records how long a file is in the hook after each truncation.
struct Lengths {
    backing: PathBuf,
    seen: Mutex<Vec<u64>>,
}

impl litefs_fuse::LockHooks for Lengths {}

impl Volume for Lengths {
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
        let serve = Serve::Kernel;
        Ok(OpenAnswer { serve, mark: 0 })
    }
    fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
    fn before(&self, _op: &Op<'_>, _caller: Caller) -> Result<Flow, Errno> {
        Ok(Flow::Proceed)
    }
    fn after(&self, op: &Op<'_>, _caller: Caller) {
        if let Op::Truncate { path, .. } = op {
            let found = CurrentMetadata::at(&self.backing.join(path)).expect("the file");
            self.seen.lock().push(found.len);
        }
    }
}

#[test]
fn a_hook_sees_a_file_as_empty_once_it_is_emptied() {
    let dir = litefs_testkit::fixture!();
    let [backing, mount_point] = ["backing", "mnt"].map(|name| dir.path().join(name));
    for path in [&backing, &mount_point] {
        std::fs::create_dir(path).unwrap();
    }
    let volume = Arc::new(Lengths {
        backing: backing.clone(),
        seen: Mutex::default(),
    });
    let options = MountOptions {
        mount_point: mount_point.clone(),
        backing: backing.clone(),
        allow_other: false,
        passthrough: false,
        threads: 4,
        user_space_locks: false,
    };
    let mounted = litefs_fuse::mount(volume.clone(), &options).unwrap();

    let file = File::create_new(mount_point.join("a")).unwrap();
    let contents = ["old bytes", "new"].map(|text| {
        file.write_all_at(text.as_bytes(), 0).unwrap();
        let mut read = [0; 16];
        let current = Current::open(&backing.join("a")).unwrap();
        let len = current.read_at(&mut read, 0).unwrap();
        file.set_len(0).unwrap();
        read[..len].to_vec()
    });
    drop(file);
    // The mount may still be busy just after the close, and must not stay.
    mounted.unmount(true).unwrap();

    assert_eq!(contents, [&b"old bytes"[..], b"new"]);
    assert_eq!(*volume.seen.lock(), [0, 0]);
}
