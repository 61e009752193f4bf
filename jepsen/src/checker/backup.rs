//! Guarantee: the backup ends with the cluster's final state, and each state that it restores by
//! TXID is a prefix of the final history.
//!
//! | durability | diverged states in the backup |
//! |---|---|
//! | quorum, gated, or roles are only handed over | none |
//! | async, bounded, or most volumes were restored | may exist, and are never restored by TXID |
//!
//! `litefs backup now` must succeed. It may need `--take-over` only after most volumes were
//! restored. A clone is no reason: it must never get the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Anomaly, Evidence, Final, anomaly, whole};
use crate::durability::Durability;
use crate::history::{Op, Operation};
use crate::workload::Content;

const GUARANTEE: &str = "backup";
/// The words with which `litefs restore` refuses the TXID of a diverged state.
const REFUSED_AS_DIVERGED: &str = "a history that the cluster has left";

/// The CRC-32 of each page of a file.
pub type Pages = Vec<u32>;

/// The results of the commands on the backup, after healing.
#[derive(Debug, Default)]
pub struct Backup {
    /// The node that was asked.
    pub primary: usize,
    /// Whether any node had the role.
    pub has_primary: bool,
    /// Why `litefs backup now` failed.
    pub refusal: Option<String>,
    /// The result of `--take-over`, if it was tried after that.
    pub take_over: Option<Result<(), String>>,
    /// The restores, by database.
    pub databases: BTreeMap<String, Restores>,
    /// How long all commands took.
    pub took: Duration,
}

/// The restores of one database.
#[derive(Debug)]
pub struct Restores {
    /// The primary's final state.
    pub exported: Result<Pages, String>,
    /// The backup's newest state.
    pub newest: Result<Restored, String>,
    /// The same by Litestream, if it is installed.
    pub by_litestream: Option<Result<Pages, String>>,
    /// The positions that `litefs backup list` prints, oldest first.
    pub listed: Result<Vec<String>, String>,
    /// Some of those, in the order of their TXIDs.
    pub past: Vec<Past>,
}

/// A listed state that was asked for by its TXID.
#[derive(Debug)]
pub struct Past {
    /// Its position in the list.
    pub pos: String,
    /// The result.
    pub restored: Result<Restored, String>,
}

/// A file that `litefs restore` wrote.
#[derive(Debug, Clone)]
pub struct Restored {
    /// The position that the command printed.
    pub pos: String,
    /// Whether the command called the state diverged.
    pub is_diverged: bool,
    /// Its pages.
    pub pages: Pages,
    /// What SQLite reads in it.
    pub content: Content,
}

impl std::fmt::Display for Backup {
    /// Says how much was checked.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all = || self.databases.values();
        let past = || all().flat_map(|restores| &restores.past);
        write!(
            f,
            "{} newest states, {} also by Litestream; {} past states of {}, {} refused; {:.1} s",
            all().count(),
            all().filter(|r| r.by_litestream.is_some()).count(),
            past().count(),
            all().flat_map(|r| &r.listed).flatten().count(),
            past().filter(|past| past.restored.is_err()).count(),
            self.took.as_secs_f64(),
        )?;
        match self.take_over {
            Some(_) => f.write_str("; with --take-over"),
            None => Ok(()),
        }
    }
}

/// Checks the backup, if the run has one.
#[must_use]
pub fn backup(evidence: &Evidence) -> Vec<Anomaly> {
    let Some(backup) = &evidence.backup else {
        return Vec::new();
    };
    let has_lost_majority = evidence.faults.lost_majority.is_some();
    if has_lost_majority && !backup.has_primary {
        // The nodes need not agree again, and only a primary uploads.
        return Vec::new();
    }
    let failure = match &backup.take_over {
        Some(result) if has_lost_majority => result.as_ref().err(),
        _ => backup.refusal.as_ref(),
    };
    let failure = failure.map(|why| format!("`litefs backup now` failed: {why}"));
    let mut all = Vec::from_iter(failure.map(|text| anomaly(GUARANTEE, "", text)));
    for (db, restores) in &backup.databases {
        let finals = evidence.finals.get(db).or(evidence.copies.get(db));
        // `same` reports a final state that cannot be read.
        let Some(Final {
            pos: Some(pos),
            content: Ok(content),
        }) = finals.and_then(|finals| finals.get(backup.primary))
        else {
            continue;
        };
        let mut texts = newest(restores, pos.trim(), content);
        texts.extend(past(evidence, db, restores, content));
        all.extend(texts.into_iter().map(|text| anomaly(GUARANTEE, db, text)));
    }
    all
}

/// Compares the newest state with the cluster's.
fn newest(restores: &Restores, pos: &str, content: &Content) -> Vec<String> {
    let mut all = Vec::new();
    if let Ok(newest) = &restores.newest {
        if newest.pos != pos {
            all.push(format!("ends at {}, the cluster at {pos}", newest.pos));
        } else if newest.content != *content {
            all.push("the newest state has other content than the cluster".into());
        }
        if newest.is_diverged {
            all.push("the newest state is called diverged".into());
        }
    }
    let exported = match &restores.exported {
        Ok(exported) => exported,
        Err(error) => return [all, vec![format!("the export failed: {error}")]].concat(),
    };
    let ours = ("litefs", restores.newest.as_ref().map(|it| &it.pages));
    let theirs = (restores.by_litestream.as_ref()).map(|pages| ("Litestream", pages.as_ref()));
    for (program, pages) in std::iter::once(ours).chain(theirs) {
        match pages {
            Err(error) => all.push(format!("{program} cannot restore the newest state: {error}")),
            Ok(pages) if pages == exported => {}
            Ok(pages) => all.push(format!(
                "{program} restores {} pages and the cluster has {}; page {} is the first to differ",
                pages.len(),
                exported.len(),
                1 + pages.iter().zip(exported).take_while(|(a, b)| a == b).count(),
            )),
        }
    }
    all
}

/// Returns the TXID of a position. It has a fixed width, so it sorts as text.
fn txid(pos: &str) -> &str {
    pos.split_once('/').map_or(pos, |(txid, _)| txid)
}

/// Returns the listed positions that a later one shows to be diverged, by going back behind them.
fn left_behind(listed: &[String]) -> BTreeSet<&str> {
    let (mut history, mut left) = (Vec::<&str>::new(), BTreeSet::new());
    for pos in listed {
        while let Some(last) = history.pop_if(|last| txid(last) >= txid(pos)) {
            left.insert(last);
        }
        history.push(pos);
    }
    // A new line may begin at an earlier state of the same history, and repeat the later ones.
    for pos in history {
        left.remove(pos);
    }
    left
}

/// Checks the list, and the past states that were restored.
fn past(evidence: &Evidence, db: &str, restores: &Restores, last: &Content) -> Vec<String> {
    let left = match &restores.listed {
        Ok(listed) => left_behind(listed),
        Err(error) => return vec![format!("the states cannot be listed: {error}")],
    };
    let may_diverge = evidence.faults.lost_majority.is_some()
        || !matches!(evidence.durability, Durability::Quorum | Durability::Gated)
            && !evidence.faults.is_gentle;
    let mut all = Vec::new();
    if let Some(pos) = left.first().filter(|_| !may_diverge) {
        all.push(format!("lists {pos}, and later goes back behind it"));
    }
    let mut earlier = BTreeSet::new();
    for Past { pos, restored } in &restores.past {
        let mut say = |text: String| all.push(format!("the state {pos} {text}"));
        let is_left = may_diverge && left.contains(pos.as_str());
        let restored = match restored {
            Ok(restored) => restored,
            Err(error) if is_left || may_diverge && error.contains(REFUSED_AS_DIVERGED) => continue,
            Err(error) => {
                say(format!("cannot be restored: {error}"));
                continue;
            }
        };
        // The TXID of a diverged state also names a state of the final history.
        if restored.pos != *pos && !(is_left && txid(&restored.pos) == txid(pos)) {
            say(format!("is restored as {}", restored.pos));
        }
        if restored.is_diverged {
            say("is diverged, and was restored by its TXID".into());
        }
        let rows = BTreeSet::from_iter(restored.content.ids.iter().copied());
        if let Some(id) = earlier.difference(&rows).next() {
            say(format!("lacks row {id}, which an earlier state has"));
        }
        let flaws = flaws(evidence, db, &restored.content, &rows, last);
        flaws.into_iter().for_each(say);
        earlier = rows;
    }
    all
}

/// Says why a state with these rows is no prefix of the history that ends with `last`.
fn flaws(
    evidence: &Evidence,
    db: &str,
    state: &Content,
    rows: &BTreeSet<i64>,
    last: &Content,
) -> Vec<String> {
    let mut all = Vec::new();
    if state.integrity != "ok" {
        all.push(format!("fails integrity_check: {}", state.integrity));
    }
    if let Some(id) = state.altered.first() {
        all.push(format!("has other bytes in row {id} than were written"));
    }
    if state.sum != last.sum {
        all.push(format!("has the sum {:?}, not {:?}", state.sum, last.sum));
    }
    let final_rows = BTreeSet::from_iter(last.ids.iter().copied());
    if let Some(id) = rows.difference(&final_rows).next() {
        all.push(format!("has row {id}, which the final history lacks"));
    }
    let writes = |is_there: bool| {
        let is_meant = |id| final_rows.contains(&id) && rows.contains(&id) == is_there;
        let is_meant = |o: &&Operation| matches!(o.op, Op::Write(id) if is_meant(id));
        Vec::from_iter(evidence.of(db).filter(is_meant))
    };
    if let Some(latest) = writes(true).into_iter().max_by_key(|o| o.begin)
        && let Some(skipped) = writes(false).into_iter().find(|o| o.is_before(latest))
    {
        all.push(format!("has {latest}, and lacks the earlier {skipped}"));
    }
    for (key, list) in &state.lists {
        if !last.lists.get(key).is_some_and(|it| it.starts_with(list)) {
            all.push(format!(
                "has a list {key} that is no prefix of the final one"
            ));
        }
    }
    let parts = whole::of_state(evidence, db, state, rows).into_iter();
    all.extend(parts.take(1).map(|it| format!("is not whole: {}", it.text)));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::check;
    use crate::checker::tests::{evidence, holding, write};
    use crate::history::{Outcome, Step};

    /// A state with these rows. Each row has a page, and has appended its id to a list.
    fn state(pos: &str, ids: &[i64]) -> Restored {
        let mut content = holding(ids).content.unwrap();
        content.lists.insert(1, ids.to_vec());
        Restored {
            pos: pos.into(),
            is_diverged: false,
            pages: ids.iter().map(|id| u32::try_from(*id).unwrap()).collect(),
            content,
        }
    }

    /// A run that wrote the rows 1, 2 and 3 in turn. Its backup is good until `spoil` changes it.
    fn run(spoil: impl FnOnce(&mut Restores)) -> Evidence {
        let last = state("3/c", &[1, 2, 3]);
        let mut restores = Restores {
            exported: Ok(last.pages.clone()),
            newest: Ok(last.clone()),
            by_litestream: Some(Ok(last.pages)),
            listed: Ok(["1/a", "2/b", "3/c"].map(String::from).into()),
            past: Vec::from(
                [state("1/a", &[1]), state("2/b", &[1, 2])].map(|state| Past {
                    pos: state.pos.clone(),
                    restored: Ok(state),
                }),
            ),
        };
        spoil(&mut restores);
        let append = |id: i64| Operation {
            steps: vec![Step::Append(1, id)],
            ..write(id, 0, 10 * id.unsigned_abs(), Outcome::Ok)
        };
        let last = Final {
            pos: Some("3/c\n".into()),
            content: Ok(last.content),
        };
        Evidence {
            backup: Some(Backup {
                has_primary: true,
                databases: [("a.db".to_owned(), restores)].into(),
                ..Backup::default()
            }),
            ..evidence([1, 2, 3].map(append).into(), vec![last])
        }
    }

    /// The same, where `spoil` changes the second of the past states.
    fn run_with_past(spoil: impl FnOnce(&mut Restored)) -> Evidence {
        run(|it| spoil(it.past[1].restored.as_mut().unwrap()))
    }

    #[track_caller]
    fn finds(run: &Evidence, words: &str) {
        let all = check(run);
        let is_it = |it: &Anomaly| it.guarantee == GUARANTEE && it.text.contains(words);
        assert!(all.iter().any(is_it), "{all:?}");
    }

    #[test]
    fn a_good_backup_is_accepted_with_and_without_litestream() {
        assert_eq!(check(&run(|_| {})), []);
        assert_eq!(check(&run(|it| it.by_litestream = None)), []);
    }

    #[test]
    fn a_wrong_restore_is_found() {
        let page = run(|it| it.newest.as_mut().unwrap().pages[1] = 9);
        finds(&page, "page 2 is the first");
        let content = run(|it| it.newest.as_mut().unwrap().content.crc += 1);
        finds(&content, "other content");
        let damaged = run_with_past(|it| it.content.integrity = "bad".into());
        finds(&damaged, "integrity_check");
        finds(&run_with_past(|it| it.content.altered = vec![1]), "bytes");
    }

    #[test]
    fn a_stale_restore_is_found() {
        let ours = run(|it| it.newest = Ok(state("2/b", &[1, 2])));
        finds(&ours, "ends at 2/b");
        let theirs = run(|it| it.by_litestream = Some(Ok(vec![1, 2])));
        finds(&theirs, "Litestream restores 2 pages");
        finds(&run_with_past(|it| *it = state("1/a", &[1])), "as 1/a");
        finds(&run_with_past(|it| *it = state("2/b", &[])), "lacks row 1");
    }

    #[test]
    fn a_restore_that_mixes_states_or_histories_is_found() {
        let with_rows = |ids| run_with_past(|it| *it = state("2/b", ids));
        finds(&with_rows(&[1, 3]), "lacks the earlier");
        finds(&with_rows(&[1, 9]), "row 9, which the final history lacks");
        let with_list =
            |list: &[i64]| run_with_past(|it| it.content.lists = [(1, list.into())].into());
        finds(&with_list(&[2, 1]), "no prefix");
        finds(&with_list(&[1, 2, 3]), "not whole");
        finds(&run_with_past(|it| it.content.sum = Some(7)), "sum");
    }

    #[test]
    fn a_command_that_fails_is_found() {
        finds(&run(|it| it.newest = Err("gap".into())), "gap");
        finds(&run(|it| it.exported = Err("gap".into())), "gap");
        finds(&run(|it| it.listed = Err("gap".into())), "gap");
        finds(&run(|it| it.by_litestream = Some(Err("gap".into()))), "gap");
        let mut past = run(|it| it.past[0].restored = Err("gap".into()));
        past.durability = Durability::Async;
        finds(&past, "gap");
    }

    #[test]
    fn diverged_states_exist_only_where_commits_may_be_lost() {
        let refused = run(|it| it.past[1].restored = Err(REFUSED_AS_DIVERGED.into()));
        let replaced = run(|it| {
            it.listed.as_mut().unwrap().insert(1, "2/x".into());
            it.past[1].pos = "2/x".into();
        });
        for mut run in [refused, replaced] {
            finds(&run, "2/");
            run.durability = Durability::Async;
            assert_eq!(backup(&run), []);
            run.faults.is_gentle = true;
            finds(&run, "2/");
        }
    }

    #[test]
    fn a_diverged_state_is_never_restored_by_its_txid() {
        let mut run = run_with_past(|it| it.is_diverged = true);
        run.durability = Durability::Async;
        finds(&run, "is diverged");
    }

    #[test]
    fn a_take_over_is_allowed_only_after_most_volumes_were_restored() {
        let mut run = run(|_| {});
        let commands = run.backup.as_mut().unwrap();
        (commands.refusal, commands.take_over) = (Some("refused".into()), Some(Ok(())));
        run.faults.clones.push((3, 1, 2));
        finds(&run, "refused");
        run.faults.lost_majority = Some(1);
        assert_eq!(backup(&run), []);
        run.backup.as_mut().unwrap().take_over = Some(Err("still".into()));
        finds(&run, "still");
    }
}
