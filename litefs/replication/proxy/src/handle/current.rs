//! Decides whether this node is current enough for a read, and waits until it is.

use std::time::{Duration, Instant};

use super::Proxy;
use crate::inbound::ReadOptions;
use crate::port::Primary;
use crate::token::Token;
use litefs_base::DbName;
use litefs_config::Consistency;
use litefs_mutation::mutated;

/// A read that has waited so long has the primary asked whether it waits in vain.
const DOUBT: Duration = Duration::from_millis(100);
/// A node that is further behind than this, and than half of `proxy.wait-timeout`, does not wait.
const FAR_BEHIND: Duration = Duration::from_secs(2);

/// Whether this node may answer a read.
pub(super) enum Current {
    Yes,
    /// As long as it was primary in this epoch until the program answered.
    InEpoch(u64),
    No,
}

impl Proxy {
    /// Brings this node to where a read may be answered by it.
    pub(super) async fn make_current(&self, started: Instant, options: &ReadOptions) -> Current {
        let (token, level) = (&options.token, options.level);
        if level == Consistency::Session
            && (options.streams.iter()).any(|stream| stream.node_id != Some(self.me.id))
            && self.node.cluster.leased_epoch().is_none()
        {
            return Current::No; // INV-PROXY-11
        }
        // This is `reach_session` without its waits, and in the same order (INV-PROXY-5).
        let positions = &self.positions;
        if level == Consistency::Session
            && token.rest.is_none()
            && positions.has(token)
            && positions.is_shown(token)
            && positions.has(token)
        {
            return Current::Yes;
        }
        Box::pin(self.wait_until_current(started, options)).await
    }

    async fn wait_until_current(&self, started: Instant, options: &ReadOptions) -> Current {
        let (token, level) = (&options.token, options.level);
        let deadline = started + self.config.timeouts.wait;
        let wait = async {
            match level {
                Consistency::Eventual => Current::Yes,
                _ if mutated!(PositionIgnored) => Current::Yes,
                Consistency::Session => self.reach_session(started, token).await,
                Consistency::Bounded(_) | Consistency::Strong
                    if self.node.cluster.primary() == Primary::Here =>
                {
                    self.lead(token, level)
                        .await
                        .map_or(Current::No, Current::InEpoch)
                }
                Consistency::Bounded(bound) => {
                    if self.confirm.is_within(bound, Instant::now()) {
                        return Current::Yes;
                    }
                    match self.confirm.ask(started).await {
                        _ if self.confirm.is_within(bound, Instant::now()) => Current::Yes,
                        Some(evidence) => {
                            let reached = self.positions.reach_and_show(&evidence.lacking);
                            match tokio::time::timeout(bound, reached).await {
                                Ok(()) => Current::Yes,
                                Err(_) => Current::No,
                            }
                        }
                        None => Current::No,
                    }
                }
                Consistency::Strong => self.reach_primary(started).await,
            }
        };
        tokio::select! {
            biased;
            current = tokio::time::timeout_at(deadline.into(), wait) => current.unwrap_or(Current::No),
            () = self.far_behind() => Current::No,
        }
    }

    /// Waits until programs here see all that the primary has now. The read stays here while no
    /// primary responds, because one that was sent to a lost primary could not run again.
    async fn reach_primary(&self, started: Instant) -> Current {
        while self.node.cluster.primary() != Primary::Here {
            let changed = self.node.cluster.primary_changed();
            if let Some(evidence) = self.confirm.ask(started).await {
                self.positions.reach_and_show(&evidence.lacking).await;
                return Current::Yes;
            }
            let _ = tokio::time::timeout(DOUBT, changed).await;
        }
        Current::No
    }

    /// Waits until programs here see all that a client has seen.
    async fn reach_session(&self, started: Instant, token: &Token) -> Current {
        while self.reach_rest(started, token).await && self.wait_for(token).await {
            let shown = self.must_show(token, Consistency::Session);
            self.positions.show(&shown).await;
            // A primary that has lost its role meanwhile no longer has its pending commit.
            if self.positions.has(token) || self.is_primary_for(token).await {
                return Current::Yes;
            }
        }
        Current::No
    }

    /// Drops the positions of epochs that this cluster has never had. A client keeps those of a
    /// cluster that was replaced, and would wait for them for ever.
    ///
    /// The token is older than the request. So its epochs began before the confirmation, which a
    /// majority would refuse if one of them were this cluster's. No clock is involved.
    pub(super) async fn without_other_clusters(&self, mut token: Token) -> Token {
        let epoch = self
            .node
            .cluster
            .leased_epoch()
            .filter(|epoch| token.is_newer_than(*epoch));
        if epoch.is_some() && self.node.cluster.confirm_epoch().await == epoch {
            token.retain(|_, seen| seen.epoch <= epoch);
            token.rest.take_if(|rest| Some(rest.epoch) > epoch);
        }
        token
    }

    /// Ends once the replication lag shows that the primary would answer sooner than this node.
    async fn far_behind(&self) {
        let limit = FAR_BEHIND.max(self.config.timeouts.wait / 2);
        let limit = self.config.max_lag.map_or(limit, |max| max.min(limit));
        let lag = || Duration::from_millis(self.node.health.lag_ms().unwrap_or(0).unsigned_abs());
        while lag() <= limit || self.confirm.is_primary_silent() {
            #[expect(clippy::disallowed_methods, reason = "polls the lag")]
            tokio::time::sleep(DOUBT).await;
        }
    }

    /// Waits for the databases that a token leaves out (INV-PROXY-6). Returns false if no primary
    /// says where they are, or if the token names a stream.
    async fn reach_rest(&self, started: Instant, token: &Token) -> bool {
        let Some(rest) = token.rest else {
            return true;
        };
        if self.node.cluster.leased_epoch() >= Some(rest.epoch) || self.confirm.covers(rest) {
            return true;
        }
        if rest.is_open() {
            return false; // INV-PROXY-11
        }
        let Some(evidence) = self.confirm.ask(started).await else {
            return false;
        };
        self.positions.reach_and_show(&evidence.lacking).await;
        true
    }

    /// Makes sure that this node may answer a read as the primary: in the epoch that is returned,
    /// and no other.
    pub(super) async fn lead(&self, token: &Token, level: Consistency) -> Option<u64> {
        let leased_epoch = self.node.cluster.leased_epoch()?;
        let lacks_rest = token.rest.is_some_and(|rest| rest.epoch > leased_epoch);
        if lacks_rest || token.is_newer_than(leased_epoch) && !self.positions.has(token) {
            return None;
        }
        self.positions.show(&self.must_show(token, level)).await;
        Some(leased_epoch)
    }

    /// Returns the positions that programs here must see before a read: those that this client, or
    /// any client, may have seen. A commit in doubt from the last epoch stays hidden for
    /// longer than any bound.
    fn must_show(&self, token: &Token, level: Consistency) -> Token {
        let all = || self.here(token, self.node.databases.in_use());
        match level {
            Consistency::Strong | Consistency::Bounded(_) => all(),
            Consistency::Session if token.rest.is_some() => all(),
            Consistency::Session => token.clone(),
            Consistency::Eventual => Token::default(),
        }
    }

    /// Waits until this node has all of a token. Returns false once it is plain that it never will.
    async fn wait_for(&self, token: &Token) -> bool {
        if self.positions.has(token) {
            return true;
        }
        let doubt = async {
            let mut pause = DOUBT;
            loop {
                #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
                tokio::time::sleep(pause).await;
                pause *= 2;
                // What the primary does not have either comes to nobody.
                let Some(evidence) = self.confirm.ask(Instant::now()).await else {
                    continue;
                };
                let is_lost = token.iter().any(|(db, seen)| match evidence.token.get(db) {
                    Some(there) => seen.is_lost(there),
                    None => seen.txid.0 > 0,
                });
                if is_lost {
                    return;
                }
            }
        };
        let mut doubt = std::pin::pin!(doubt);
        loop {
            if self.is_primary_for(token).await {
                return true;
            }
            let changed = self.node.cluster.primary_changed();
            tokio::select! {
                () = self.positions.reach(token) => return true,
                () = &mut doubt => return false,
                () = changed => {}
            }
        }
    }

    /// Whether this node is the primary, and so is right about a token that it does not have.
    async fn is_primary_for(&self, token: &Token) -> bool {
        let Some(leased_epoch) = self.node.cluster.leased_epoch() else {
            return false;
        };
        let names: Vec<DbName> = token.iter().map(|(db, _)| db.clone()).collect();
        self.positions.capture(&names).await;
        !token.is_newer_than(leased_epoch) && self.node.cluster.leased_epoch() == Some(leased_epoch)
    }
}
