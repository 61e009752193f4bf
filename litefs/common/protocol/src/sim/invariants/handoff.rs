//! A winner that waits for no stragglers opens writes with all transactions of the node that passed
//! the lead on, whatever their durability. Only a power cut may have taken one from it.

use super::Invariant;
use crate::sim::client::{News, Opened};
use crate::sim::world::World;

#[derive(Default)]
pub(super) struct Handoff {
    /// The last node that passed the lead on.
    former: Option<Opened>,
    hurried_epoch: u64,
}

fn compare(world: &World, former: &Opened, opened: &Opened) -> Result<(), String> {
    for (db, ids) in &former.dbs {
        let is_lost = |id: &&u64| {
            !opened.dbs.get(db).is_some_and(|own| own.contains(id))
                && !world.client.excused.contains(id)
        };
        if let Some(id) = ids.iter().find(is_lost) {
            return Err(format!(
                "{} handed over with {db} {id}, and {} opened {} without it",
                former.node, opened.node, opened.epoch
            ));
        }
    }
    Ok(())
}

impl Invariant for Handoff {
    fn check(&mut self, world: &World) -> Result<(), String> {
        for news in &world.client.news {
            match news {
                News::PassesOn(former) => self.former = Some(former.clone()),
                News::Hurries { epoch } => self.hurried_epoch = *epoch,
                News::Opened(opened) if opened.epoch == self.hurried_epoch => {
                    if let Some(former) = self.former.take_if(|f| f.epoch + 1 == opened.epoch) {
                        compare(world, &former, opened)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
