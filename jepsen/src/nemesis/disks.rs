//! Files that are damaged while their machine is off.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::dice::Dice;

/// Damages one file of databases or their logs: a flipped bit, a sector of zeros, or an end that was never written.
pub(super) fn damage(data: &Path, dice: &mut Dice) -> Result<String> {
    let mut files = Vec::new();
    for part in ["files", "dbs"] {
        collect(&data.join(part), &mut files)?;
    }
    files.sort();
    let Some(path) = dice.one(&files.iter().collect::<Vec<_>>()) else {
        return Ok("nothing is there".into());
    };
    let file = File::options().read(true).write(true).open(path)?;
    let len = file.metadata()?.len();
    let at = dice.below(len);
    let name = path.strip_prefix(data).unwrap_or(path).display();
    Ok(match dice.below(3) {
        0 => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at)?;
            byte[0] ^= 1 << dice.below(8);
            file.write_all_at(&byte, at)?;
            format!("a bit of byte {at} of {name}")
        }
        1 => {
            let begin = at - at % 512;
            let sector = vec![0; usize::try_from((len - begin).min(512)).unwrap_or(0)];
            file.write_all_at(&sector, begin)?;
            format!("zeros from {begin} in {name}")
        }
        _ => {
            let end = len - dice.below(len.min(4096));
            file.set_len(end)?;
            format!("{name} ends at {end}, not {len}")
        }
    })
}

/// Files with pages or transactions in them.
fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Ok(());
    };
    for entry in entries {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_dir() {
            collect(&path, files)?;
        } else if kind.is_file()
            && entry.metadata()?.len() > 512
            && !path.to_string_lossy().ends_with("-shm")
        {
            files.push(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_file_is_damaged() {
        let data = std::env::temp_dir().join(format!("jepsen-damage-{}", std::process::id()));
        fs::create_dir_all(data.join("dbs/1/log")).unwrap();
        let path = data.join("dbs/1/log/a");
        let whole = vec![7; 9000];
        for seed in 0..20 {
            fs::write(&path, &whole).unwrap();
            fs::write(data.join("dbs/1/name"), "short").unwrap();
            let said = damage(&data, &mut Dice::new(seed)).unwrap();
            assert!(said.contains("dbs/1/log/a"), "{said}");
            // An end may be cut by nothing.
            let is_same = fs::read(&path).unwrap() == whole;
            assert!(!is_same || said.contains("not 9000"), "{said}");
        }
        fs::remove_dir_all(&data).unwrap();
    }
}
