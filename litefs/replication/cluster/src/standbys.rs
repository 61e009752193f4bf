//! Keeps a standby connection to each other voter (`rpc::standby`), and begins streams on them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use crate::following::Follower;
use litefs_rpc::HttpDial;
use litefs_rpc::standby::Standby;
use litefs_stream::receive::{Dial, DialError, Dialing};

/// How often the list of voters is read, and a voter is tried that cannot be reached.
const RETRY: Duration = Duration::from_secs(1);
/// How soon a voter is tried again that refused.
const RETRY_REFUSED: Duration = Duration::from_secs(10);

/// Asks the task that keeps a connection to give it up.
type Claim = oneshot::Sender<oneshot::Sender<Standby>>;

/// Opens streams: on a standby connection if there is one, and otherwise on a new one.
pub struct Standbys {
    dial: HttpDial,
    /// The connections that are open, by address.
    open: Mutex<HashMap<String, Claim>>,
}

impl Standbys {
    pub fn new(dial: HttpDial) -> Arc<Standbys> {
        let open = Mutex::default();
        Arc::new(Standbys { dial, open })
    }

    /// Follows the list of voters. Runs until the process ends.
    pub async fn run(self: Arc<Self>, follower: Arc<Follower>) {
        let (mut tasks, mut views) = (JoinSet::new(), follower.election.cluster.watch());
        let mut kept: HashMap<String, AbortHandle> = HashMap::new();
        loop {
            let urls = follower.election.voter_urls();
            for (url, task) in kept.extract_if(|url, _| !urls.contains(url)) {
                task.abort();
                self.open.lock().remove(&url);
            }
            while tasks.try_join_next().is_some() {}
            for url in urls {
                let keep = |url: &String| self.clone().keep(follower.clone(), url.clone());
                kept.entry(url)
                    .or_insert_with_key(|url| tasks.spawn(keep(url)));
            }
            if let Ok(Err(_)) = tokio::time::timeout(RETRY, views.changed()).await {
                return;
            }
        }
    }

    /// Keeps one connection open, and opens another when a stream has taken it.
    async fn keep(self: Arc<Self>, follower: Arc<Follower>, url: String) {
        loop {
            let pause = match Standby::open(&self.dial, &url).await {
                Ok(standby) => self.offer(standby, &follower, &url).await,
                Err(DialError::Refused { .. }) => RETRY_REFUSED,
                // The stream and the election report a voter that cannot be reached.
                Err(_) => RETRY,
            };
            #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until a stream takes a connection, or it ends. Returns the pause before the next.
    async fn offer(&self, mut standby: Standby, follower: &Follower, url: &str) -> Duration {
        let (claim, mut claimed) = oneshot::channel();
        self.open.lock().insert(url.to_owned(), claim);
        loop {
            tokio::select! {
                elected = standby.elected() => match elected {
                    Ok(()) => follower.heard_of_primary(url),
                    Err(_) => return RETRY,
                },
                taker = &mut claimed => {
                    // The stream may have lost its interest.
                    let _ = taker.map(|taker| taker.send(standby));
                    return Duration::ZERO;
                }
            }
        }
    }

    async fn take(&self, url: &str) -> Option<Standby> {
        let claim = self.open.lock().remove(url)?;
        let (taker, taken) = oneshot::channel();
        claim.send(taker).ok()?;
        taken.await.ok()
    }
}

impl Dial for Standbys {
    fn dial<'a>(&'a self, target: &'a str) -> Dialing<'a> {
        Box::pin(async move {
            match self.take(target).await {
                Some(standby) => Ok(standby.into_stream()),
                None => self.dial.dial(target).await,
            }
        })
    }
}
