//! Keeps the writes that a backing file has refused.
//!
//! The kernel marks a page as clean even if its writeback fails, and may then drop it. The program
//! was told long ago that its write succeeded. So the daemon keeps the bytes, answers reads with
//! them, and tries again. Programs get no lease meanwhile, which bounds the backlog by the kernel's
//! limit of dirty pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

/// Offsets and bytes, oldest first. A leaf lock, held while the backing file is written.
#[derive(Debug, Default)]
pub(crate) struct Backlog(Mutex<Vec<(u64, Vec<u8>)>>);

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Writes the backlog and then `data`. After an error the backlog has `data` too.
    pub(crate) fn write(&self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_to(file)
            .and_then(|()| file.write_all_at(data, offset))
            .inspect_err(|_| {
                let mut writes = self.0.lock();
                writes.retain(|(at, old)| (*at, old.len()) != (offset, data.len()));
                writes.push((offset, data.to_vec()));
            })
    }

    /// Writes as much of the backlog as the file takes.
    pub(crate) fn write_to(&self, file: &File) -> io::Result<()> {
        let mut writes = self.0.lock();
        while let Some((offset, data)) = writes.first() {
            file.write_all_at(data, *offset)?;
            writes.remove(0);
        }
        Ok(())
    }

    /// Calls `read` for up to `len` bytes from `offset` on, and lays the backlog over them.
    pub(crate) fn read<E>(
        &self,
        offset: u64,
        len: usize,
        read: impl FnOnce() -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        let writes = self.0.lock();
        if writes.is_empty() {
            drop(writes);
            return read();
        }
        let mut bytes = read()?;
        let distance =
            |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        for (at, data) in writes.iter() {
            let data = data.get(distance(*at, offset)..).unwrap_or_default();
            let begin = distance(offset, *at).min(len);
            let end = begin + data.len().min(len - begin);
            if begin < end {
                bytes.resize(bytes.len().max(end), 0);
                bytes[begin..end].copy_from_slice(&data[..end - begin]);
            }
        }
        Ok(bytes)
    }

    /// Drops the bytes from `len` on.
    pub(crate) fn truncate(&self, len: u64) {
        self.0.lock().retain_mut(|(at, data)| {
            data.truncate(usize::try_from(len.saturating_sub(*at)).unwrap_or(usize::MAX));
            !data.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn refused_writes_are_read_back_and_reach_the_file_later(
            writes in prop::collection::vec((0..40_usize, 1..12_usize, 1..=255_u8), 1..12),
            cut in 0..60_usize,
            (offset, len) in (0..60_usize, 0..60_usize),
        ) {
            let file = tempfile::NamedTempFile::new().unwrap();
            let refusing = File::open(file.path()).unwrap();
            let (backlog, mut model) = (Backlog::default(), Vec::new());
            for (at, len, byte) in writes {
                prop_assert!(backlog.write(&refusing, at as u64, &vec![byte; len]).is_err());
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].fill(byte);
            }
            backlog.truncate(cut as u64);
            model.truncate(cut);
            // The kernel knows the length, and takes missing bytes for zeros.
            let padded = |mut bytes: Vec<u8>, len| { bytes.resize(len, 0); bytes };
            let read = backlog.read(offset as u64, len, || Ok::<_, ()>(Vec::new())).unwrap();
            prop_assert!(read.len() <= len);
            prop_assert_eq!(&padded(read, len)[..], &padded(model.clone(), 120)[offset..offset + len]);
            backlog.write_to(file.as_file()).unwrap();
            prop_assert!(backlog.is_empty());
            prop_assert_eq!(padded(std::fs::read(file.path()).unwrap(), 120), padded(model, 120));
        }
    }
}
