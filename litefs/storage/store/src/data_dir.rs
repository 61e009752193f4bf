//! The data directory: its layout, and whether the writes of the last session survived.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use litefs_base::cache_note::CacheNote;
use litefs_base::disk::{Disk, RealDisk};
use litefs_base::files::{read_small, read_small_text};
use litefs_base::mounts::MountRecord;
use litefs_db::Trust;
pub use litefs_protocol::witness::Witnessed;

/// Names of what is done to replace a small file of the node.
pub mod steps {
    litefs_base::disk::steps! {
        WRITE = "data_dir.write:tmp",
        RENAME = "data_dir.write:rename",
        OVERWRITE = "data_dir.write:over",
    }
}

/// The file by which `litefs adopt --nothing` lets a new cluster begin without a volume's data.
pub const ADOPTS_NOTHING: &str = "adopts-nothing";

/// How long to wait for a daemon that was killed to release the directory.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// The same, once that daemon is known to be dead. Its guard has its descriptors until it wakes.
const GUARD_WAIT: Duration = Duration::from_secs(20);
const LOCK_POLL: Duration = Duration::from_millis(20);
/// How long to wait for the programs of a daemon that was killed.
const PROGRAMS_WAIT: Duration = Duration::from_secs(10);

/// Paths of a node's own files.
#[derive(Debug, Clone)]
pub struct DataDir {
    root: PathBuf,
}

/// Written at each start; tells the next one what it can believe.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
struct Session {
    boot_id: String,
    mount_id: u64,
    /// Everything was synced and nothing has been written since.
    is_clean: bool,
    /// The node followed another: it logs transactions first, so that its files may lack what its
    /// log has.
    #[serde(default)]
    is_replica: bool,
}

/// How the last session ended.
#[derive(Debug, Clone, Copy)]
pub struct LastSession {
    pub trust: Trust,
    /// It was a replica's that died: of its last transactions the log alone is whole.
    pub is_dead_replica: bool,
    /// It was a replica's, however it ended.
    pub is_replica: bool,
    /// There was none, or its record cannot be read.
    pub is_unknown: bool,
}

impl DataDir {
    /// Makes the directories.
    pub fn open(root: &Path) -> anyhow::Result<DataDir> {
        let dir = DataDir {
            root: root.to_owned(),
        };
        for path in [dir.files(), dir.metas(), dir.tmp()] {
            litefs_db::files::owner::create_private(&path)
                .with_context(|| format!("create directory {} (in data.dir)", path.display()))?;
        }
        for entry in fs::read_dir(dir.tmp())?.filter_map(Result::ok) {
            let _ = fs::remove_file(entry.path());
        }
        Ok(dir)
    }

    /// Returns the path of one of the node's own files.
    pub fn file(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn files(&self) -> PathBuf {
        self.root.join("files")
    }

    pub fn metas(&self) -> PathBuf {
        self.root.join("dbs")
    }

    pub fn tmp(&self) -> PathBuf {
        let usual = self.root.join("tmp");
        match usual.is_file() {
            true => self.root.join("scratch"),
            false => usual,
        }
    }

    /// Returns whether files may be encrypted.
    pub fn is_marked_encrypted(&self) -> bool {
        self.root.join("encrypted").exists()
    }

    /// Records that files may be encrypted. Versions without encryption would take them for damage.
    /// They cannot start without the directory `tmp`, so a file takes its place.
    pub fn mark_encrypted(&self) -> anyhow::Result<()> {
        const NOTE: &[u8] = b"This data directory needs data.encryption-key-file. Keep this file: \
                              it stops versions of litefs that cannot read encrypted data.\n";
        if !self.is_marked_encrypted() {
            self.write_durably(&self.root.join("encrypted"), NOTE)?;
        }
        let tmp = self.root.join("tmp");
        if !tmp.is_file() {
            self.move_tmp(&tmp, &self.root.join("scratch"))?;
            self.write_durably(&tmp, NOTE)?;
        }
        Ok(())
    }

    /// Records that no file is encrypted any more.
    pub fn unmark_encrypted(&self) -> anyhow::Result<()> {
        let remove = |path: &Path| {
            fs::remove_file(path).with_context(|| format!("remove {}", path.display()))
        };
        let tmp = self.root.join("tmp");
        if tmp.is_file() {
            remove(&tmp)?;
            self.move_tmp(&self.root.join("scratch"), &tmp)?;
        }
        if self.is_marked_encrypted() {
            remove(&self.root.join("encrypted"))?;
        }
        Ok(())
    }

    fn move_tmp(&self, from: &Path, to: &Path) -> anyhow::Result<()> {
        // An interrupted start may have left it.
        let _ = fs::remove_dir_all(to);
        let moved = RealDisk.rename(steps::RENAME, from, to);
        moved.with_context(|| format!("rename {} to {}", from.display(), to.display()))
    }

    /// Says which files are immutable while programs are cut off from them.
    pub fn fenced(&self) -> PathBuf {
        self.root.join("fenced")
    }

    /// Returns the mounts of this boot that programs may still have files of.
    pub fn mounts(&self) -> Vec<MountRecord> {
        let now = boot_id();
        let mounts: Vec<MountRecord> = read_small(self.root.join("mounts"))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        mounts.into_iter().filter(|m| m.boot_id == now).collect()
    }

    pub fn set_mounts(&self, mounts: &[MountRecord]) -> anyhow::Result<()> {
        self.write_durably(&self.root.join("mounts"), &serde_json::to_vec(mounts)?)
    }

    /// Describes the FUSE mount at a path, if there is one.
    pub fn describe_mount(mount_point: &Path, daemon: i32) -> Option<MountRecord> {
        MountRecord::of(mount_point, boot_id(), daemon)
    }

    fn session(&self) -> PathBuf {
        self.root.join("session")
    }

    /// Locks the directory for this process; two daemons on one directory would destroy it.
    pub fn lock(&self) -> anyhow::Result<File> {
        let path = self.root.join("lock");
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let began = Instant::now();
        let patience = || match self
            .mounts()
            .last()
            .is_some_and(MountRecord::is_daemon_dead)
        {
            true => GUARD_WAIT,
            false => LOCK_WAIT,
        };
        loop {
            let how = rustix::fs::FlockOperation::NonBlockingLockExclusive;
            match rustix::fs::flock(&file, how) {
                Ok(()) => return Ok(file),
                Err(e) if began.elapsed() > patience() => anyhow::bail!(
                    "{} is in use by another litefs ({e}); stop it, or give this one another data.dir",
                    self.root.display()
                ),
                Err(_) => {
                    // A killed daemon may be a moment in ending, or wait for its own mount.
                    litefs_fuse::end_dead_connections();
                    #[expect(clippy::disallowed_methods, reason = "polls a file lock")]
                    std::thread::sleep(LOCK_POLL);
                }
            }
        }
    }

    /// Waits until the guard of a daemon that was killed has saved the kernel's cache.
    pub fn wait_for_former_guard(&self) -> anyhow::Result<CacheNote> {
        let path = self.root.join("cache");
        CacheNote::open(&path).with_context(|| format!("lock {}", path.display()))
    }

    /// Waits until nothing is left of the programs of a daemon that was killed; their keepers end
    /// them. Returns the file that the keepers of this daemon's programs hold open.
    pub fn wait_for_former_programs(&self) -> anyhow::Result<File> {
        let path = self.root.join("programs");
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let deadline = Instant::now() + PROGRAMS_WAIT;
        let how = rustix::fs::FlockOperation::NonBlockingLockExclusive;
        while let Err(error) = rustix::fs::flock(&file, how) {
            if Instant::now() > deadline {
                tracing::error!(
                    %error,
                    "programs of the previous daemon were killed and have not ended; they may \
                     still hold ports, and are children of a process named keeper"
                );
                break;
            }
            #[expect(clippy::disallowed_methods, reason = "polls a file lock")]
            std::thread::sleep(LOCK_POLL);
        }
        Ok(file)
    }

    /// Looks how the last session ended.
    ///
    /// The record stays until [`begin_session`](DataDir::begin_session), for the next start, should
    /// this one die before that.
    pub fn last_session(&self) -> LastSession {
        let (boot_id, mount_id) = (boot_id(), mount_id(&self.root));
        let last = self.read_session();
        let trust = match &last {
            Some(last) if last.is_clean => Trust::CleanEnd,
            Some(last) if last.boot_id == boot_id && last.mount_id == mount_id && mount_id != 0 => {
                Trust::PageCache
            }
            _ => Trust::Nothing,
        };
        let is_replica = match &last {
            Some(last) => last.is_replica,
            None => !self.was_primary(),
        };
        LastSession {
            trust,
            is_dead_replica: is_replica && trust != Trust::CleanEnd,
            is_replica,
            is_unknown: last.is_none(),
        }
    }

    fn read_session(&self) -> Option<Session> {
        let bytes = read_small(self.session()).ok()?;
        let session = serde_json::from_slice(&bytes);
        if let Err(error) = &session {
            tracing::error!(
                path = %self.session().display(), %error,
                "cannot read how the last session ended: all pages are compared, and the file is \
                 rewritten"
            );
        }
        session.ok()
    }

    /// Begins the session: the files are known from now on, as long as the page cache lives; or
    /// nothing is believed at the next start, if not all `are_compared`.
    pub fn begin_session(&self, is_primary: bool, are_compared: bool) -> anyhow::Result<()> {
        let mount_id = if are_compared {
            mount_id(&self.root)
        } else {
            0
        };
        self.write_session(mount_id, is_primary, false)
    }

    /// Ends the session after everything was synced.
    pub fn end_session(&self, is_primary: bool) -> anyhow::Result<()> {
        self.write_session(mount_id(&self.root), is_primary, true)
    }

    fn write_session(&self, mount_id: u64, is_primary: bool, is_clean: bool) -> anyhow::Result<()> {
        let session = Session {
            boot_id: boot_id(),
            mount_id,
            is_clean,
            is_replica: !is_primary,
        };
        self.write_in_place(&self.session(), &serde_json::to_vec(&session)?)
    }

    /// Returns the identity of the cluster, if the node has one.
    ///
    /// # Errors
    /// The file is damaged: another identity would part this node from its cluster.
    pub fn cluster_id(&self) -> anyhow::Result<Option<String>> {
        let path = self.root.join("clusterid");
        let bytes = match read_small(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).with_context(|| format!("read {}", path.display())),
        };
        let text = String::from_utf8_lossy(&bytes);
        let id = text.trim();
        let is_whole = id
            .strip_prefix("LFSC")
            .is_some_and(|hex| hex.len() == 16 && u64::from_str_radix(hex, 16).is_ok());
        anyhow::ensure!(
            is_whole || id.is_empty(),
            "{} holds {id:?}, which is not a cluster id: copy this file from another node",
            path.display()
        );
        Ok(is_whole.then(|| id.to_owned()))
    }

    pub fn set_cluster_id(&self, id: &str) -> anyhow::Result<()> {
        self.write_durably(&self.root.join("clusterid"), format!("{id}\n").as_bytes())
    }

    /// Returns the highest epoch seen.
    pub fn epoch(&self) -> u64 {
        let path = self.root.join("epoch");
        let Ok(bytes) = read_small(&path) else {
            return 0;
        };
        let text = String::from_utf8_lossy(&bytes);
        text.trim().parse().unwrap_or_else(|error| {
            tracing::error!(
                path = %path.display(), %error,
                "the highest epoch seen cannot be read: this node adopts the next epoch that it \
                 sees, and rewrites the file"
            );
            0
        })
    }

    /// Returns the newest epoch in which this node has caught up with its primary's start; zero if
    /// that is unknown.
    pub fn accepted_epoch(&self) -> u64 {
        read_small_text(self.root.join("accepted-epoch"))
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or(0)
    }

    pub fn set_accepted_epoch(&self, epoch: u64) -> anyhow::Result<()> {
        let path = self.root.join("accepted-epoch");
        self.write_in_place(&path, format!("{epoch}\n").as_bytes())
    }

    /// Returns this node's identity, which lives as long as the directory; makes one at first.
    ///
    /// # Errors
    /// Disk, or the file is damaged: another identity would be another node to the cluster.
    pub fn node_id(&self) -> anyhow::Result<u64> {
        let path = self.root.join("node-id");
        match read_small_text(&path) {
            Ok(text) => u64::from_str_radix(text.trim(), 16).with_context(|| {
                format!(
                    "{} holds {:?}, which is not a node id: write into it the id that `litefs \
                     status` on another node shows for this node, or remove the file to join as a \
                     new node",
                    path.display(),
                    text.trim()
                )
            }),
            Err(e) if e.kind() == ErrorKind::NotFound => {
                let id = rand::random_range(1..=u64::MAX);
                self.write_durably(&path, format!("{id:016X}\n").as_bytes())?;
                Ok(id)
            }
            Err(e) => Err(e).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Returns when the node got its id, in milliseconds since 1970.
    pub fn created_ms(&self) -> Option<i64> {
        let time = self.root.join("node-id").metadata().ok()?.modified().ok()?;
        litefs_base::clock::ms_of(time)
    }

    /// Returns the note of a witness. It is read each time, because an operator may remove it.
    pub fn witnessed(&self) -> anyhow::Result<Witnessed> {
        let path = self.root.join("witnessed");
        let read = || match read_small(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(Witnessed::default()),
            bytes => anyhow::Ok(serde_json::from_slice(&bytes?)?),
        };
        read().with_context(|| format!("read {} (remove it if it is damaged)", path.display()))
    }

    pub fn set_witnessed(&self, note: &Witnessed) -> anyhow::Result<()> {
        if self.witnessed().is_ok_and(|known| known == *note) {
            return Ok(());
        }
        self.write_durably(&self.root.join("witnessed"), &serde_json::to_vec(note)?)
    }

    /// Returns the addresses of the voters that this node has heard of. They are only
    /// hints, so a file that cannot be read counts as empty.
    pub fn voters(&self) -> Vec<String> {
        let text = read_small_text(self.root.join("voters")).unwrap_or_default();
        text.split_whitespace().map(str::to_owned).collect()
    }

    pub fn set_voters(&self, urls: &[String]) -> anyhow::Result<()> {
        self.write_durably(
            &self.root.join("voters"),
            (urls.join("\n") + "\n").as_bytes(),
        )
    }

    /// Returns how many voters a cluster that this node has begun waits for, while it does.
    pub fn founding(&self) -> Option<usize> {
        let text = read_small_text(self.root.join("founding")).ok()?;
        Some(text.trim().parse().unwrap_or(2))
    }

    pub fn set_founding(&self, voter_count: Option<usize>) -> anyhow::Result<()> {
        let path = self.root.join("founding");
        match voter_count {
            Some(count) => self.write_durably(&path, format!("{count}\n").as_bytes()),
            None if !path.exists() => Ok(()),
            // If a power cut brings the file back, the next look finds the voters.
            None => fs::remove_file(&path).with_context(|| format!("remove {}", path.display())),
        }
    }

    /// Returns the file with the facts of incidents.
    pub fn incidents(&self) -> PathBuf {
        self.root.join("incidents")
    }

    /// Returns the file by which the node finds out whether its disk takes writes.
    pub fn probe(&self) -> PathBuf {
        self.root.join("probe")
    }

    /// Returns the file of the proxy's table of pages.
    pub fn pages(&self) -> PathBuf {
        self.root.join("pages")
    }

    /// Returns the file of the hosts under which the proxy's visitors get pages.
    pub fn hosts(&self) -> PathBuf {
        self.root.join("hosts")
    }

    /// Returns the directory of deploys.
    pub fn deploy(&self) -> PathBuf {
        self.root.join("deploy")
    }

    /// Reads a file of that directory. Returns nothing if it is missing or unreadable.
    pub fn deploy_note<T: serde::de::DeserializeOwned>(&self, name: &str) -> Option<T> {
        let path = self.deploy().join(name);
        let note = serde_json::from_slice(&read_small(&path).ok()?);
        let complain = |error: &_| tracing::error!(path = %path.display(), %error, "cannot read a file, which is ignored");
        note.inspect_err(complain).ok()
    }

    /// Replaces a file of that directory, durably.
    pub fn set_deploy_note(&self, name: &str, note: &impl Serialize) -> anyhow::Result<()> {
        let (dir, mut note) = (self.deploy(), serde_json::to_value(note)?);
        note["version"] = 3.into();
        if !dir.exists() {
            // It gets copies of private databases.
            let made = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            (made.and_then(|()| File::open(&self.root)?.sync_all()))
                .with_context(|| format!("create {}", dir.display()))?;
        }
        self.write_durably(&dir.join(name), note.to_string().as_bytes())
    }

    pub fn raft(&self) -> PathBuf {
        self.root.join("raft")
    }

    /// Returns whether this node was primary, and may hold what no other has.
    pub fn was_primary(&self) -> bool {
        self.root.join("was-primary").exists()
    }

    pub fn set_was_primary(&self, was: bool) -> anyhow::Result<()> {
        let path = self.root.join("was-primary");
        if was == path.exists() {
            return Ok(());
        }
        if was {
            return litefs_base::parallel::create_marker(&path)
                .with_context(|| format!("write {}", path.display()));
        }
        fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
    }

    /// Returns when this node last exported a database, in milliseconds of the wall clock.
    pub fn exported_ms(&self) -> Option<i64> {
        let file = self.root.join("exported").metadata().ok()?;
        litefs_base::clock::ms_of(file.modified().ok()?)
    }

    /// Notes an export for `litefs doctor`. Without the note, it only misses a backup.
    pub fn note_export(&self) {
        if let Err(error) = File::create(self.root.join("exported")) {
            tracing::debug!(%error, "cannot note the export");
        }
    }

    /// Returns when a replica was last known to follow, in milliseconds of the wall clock.
    pub fn replicas_seen_ms(&self) -> Option<i64> {
        let text = read_small_text(self.root.join("replicas-seen")).ok()?;
        text.trim().parse().ok()
    }

    pub fn set_replicas_seen_ms(&self, ms: i64) -> anyhow::Result<()> {
        self.write_durably(
            &self.root.join("replicas-seen"),
            format!("{ms}\n").as_bytes(),
        )
    }

    pub fn set_epoch(&self, epoch: u64) -> anyhow::Result<()> {
        self.write_in_place(&self.root.join("epoch"), format!("{epoch}\n").as_bytes())
    }

    /// Writes a small text durably, over an older one if there is one: that takes one sync, and a
    /// new file two. An election waits for them. All of these texts may be unreadable at the next
    /// start, see docs/internals/formats/data-dir.md.
    fn write_in_place(&self, path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
        match RealDisk.change(steps::OVERWRITE, &mut || write_over(path, bytes)) {
            Ok(()) => Ok(()),
            Err(_) => self.write_durably(path, bytes),
        }
    }

    pub fn write_durably(&self, path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
        let write = || -> std::io::Result<()> {
            let tmp = path.with_extension("tmp");
            match RealDisk.write_synced(steps::WRITE, &tmp, bytes) {
                Err(e) if e.kind() == ErrorKind::StorageFull => {
                    let _ = RealDisk.remove_file(steps::WRITE, &tmp);
                    return RealDisk.change(steps::OVERWRITE, &mut || write_over(path, bytes));
                }
                written => written?,
            }
            RealDisk.rename(steps::RENAME, &tmp, path)
        };
        write().with_context(|| format!("write {}", path.display()))
    }
}

/// Writes a small text over another, which takes one sync, and no room on a full disk: a sector is
/// written whole or not at all. Blanks replace the rest of a longer text, and all readers ignore
/// them.
fn write_over(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    const SECTOR: usize = 512;
    let file = File::options().write(true).open(path);
    let file = file.map_err(|_| std::io::Error::from(ErrorKind::StorageFull))?;
    let len = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if len.max(bytes.len()) > SECTOR {
        return Err(ErrorKind::StorageFull.into());
    }
    let mut sector = bytes.to_vec();
    sector.resize(len.max(bytes.len()), b'\n');
    file.write_all_at(&sector, 0)?;
    file.sync_data()
}

fn boot_id() -> String {
    read_small_text("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Returns a number that no other mount since boot has had, or zero where the kernel (before 6.8)
/// does not tell.
fn mount_id(path: &Path) -> u64 {
    const STATX_MNT_ID_UNIQUE: u32 = 0x4000;
    let Ok(dir) = File::open(path) else { return 0 };
    let mask = rustix::fs::StatxFlags::from_bits_retain(STATX_MNT_ID_UNIQUE);
    match rustix::fs::statx(&dir, "", rustix::fs::AtFlags::EMPTY_PATH, mask) {
        Ok(st) if st.stx_mask & STATX_MNT_ID_UNIQUE != 0 => st.stx_mnt_id,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_full_disk_a_text_takes_the_place_of_the_last() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        let path = tmp.path().join("epoch");
        let full = write_over(&path, b"1\n").unwrap_err();
        assert_eq!(full.kind(), ErrorKind::StorageFull, "there is none yet");
        for epoch in [9, 1000, 7] {
            match epoch {
                9 => dir.set_epoch(epoch).unwrap(),
                _ => write_over(&path, format!("{epoch}\n").as_bytes()).unwrap(),
            }
            assert_eq!(dir.epoch(), epoch);
        }
        dir.begin_session(true, true).unwrap();
        let session = fs::read(dir.session()).unwrap();
        write_over(&dir.session(), &session[..session.len() - 1]).unwrap();
        write_over(&dir.session(), &session).unwrap();
        assert!(dir.read_session().is_some());
    }

    #[test]
    fn a_session_is_believed_if_clean_or_of_the_same_page_cache() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        let found = || {
            let last = dir.last_session();
            (last.trust, last.is_dead_replica)
        };
        assert_eq!(found(), (Trust::Nothing, true), "at first");
        dir.begin_session(true, true).unwrap();
        let same_cache = match mount_id(tmp.path()) {
            0 => Trust::Nothing,
            _ => Trust::PageCache,
        };
        assert_eq!(found(), (same_cache, false));
        dir.begin_session(false, true).unwrap();
        assert_eq!(found(), (same_cache, true));
        let other = Session {
            boot_id: "another".into(),
            mount_id: 1,
            is_clean: false,
            is_replica: false,
        };
        fs::write(dir.session(), serde_json::to_vec(&other).unwrap()).unwrap();
        assert_eq!(found(), (Trust::Nothing, false));
        dir.end_session(false).unwrap();
        assert_eq!(found(), (Trust::CleanEnd, false));
        for is_primary in [true, false] {
            dir.begin_session(is_primary, false).unwrap();
            assert_eq!(found(), (Trust::Nothing, !is_primary));
        }
    }

    #[test]
    fn a_damaged_cluster_id_is_not_replaced_by_another() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        assert_eq!(dir.cluster_id().unwrap(), None);
        dir.set_cluster_id("LFSC0123456789ABCDEF").unwrap();
        assert_eq!(
            dir.cluster_id().unwrap().as_deref(),
            Some("LFSC0123456789ABCDEF")
        );
        fs::write(tmp.path().join("clusterid"), b"LFSC0123456789ABC\xffEF").unwrap();
        let error = dir.cluster_id().unwrap_err().to_string();
        assert!(
            error.contains("/clusterid") && error.contains("another node"),
            "{error}"
        );
    }

    #[test]
    fn a_directory_has_one_daemon() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        let held = dir.lock().unwrap();
        let error = dir.lock().unwrap_err().to_string();
        assert!(error.contains("in use by another litefs"), "{error}");
        drop(held);
        dir.lock().unwrap();
    }
}
