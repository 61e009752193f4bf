//! Posts an incident to `incidents.webhook` when it begins, and when it ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode, Uri};
use litefs_incident::Incident;
use serde_json::json;
use tokio::sync::{Mutex, Semaphore};

/// The pauses before further tries, in seconds. The incident may be a broken network.
const PAUSES: [u64; 7] = [1, 5, 15, 60, 120, 300, 600];
/// Further messages are dropped while so many wait.
const MAX_WAITING_COUNT: u32 = 16;
/// Discord refuses a `content` of over 2000 characters.
const MAX_TEXT_LEN: usize = 1900;

pub(super) struct Webhook {
    url: Uri,
    places: Arc<Semaphore>,
    /// Keeps the messages in order: tokio's lock is fair.
    turn: Arc<Mutex<()>>,
}

/// Slack shows `text`, and takes `<`, `>` and `&` for markup (its page "Formatting message text").
/// Discord shows `content`, and `allowed_mentions` keeps a name from calling everybody.
fn message(cluster_id: Option<String>, incident: &Incident) -> serde_json::Value {
    let Incident {
        id,
        title,
        impact,
        advice,
        ..
    } = incident;
    let state = if incident.ended_ms.is_some() {
        "ended"
    } else {
        "lasts"
    };
    let text = format!("litefs incident {id} ({state}): {title}. {impact} {advice}");
    let text = String::from_iter(text.chars().take(MAX_TEXT_LEN));
    json!({
        "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
        "content": text,
        "allowed_mentions": { "parse": [] },
        "clusterID": cluster_id,
        "incident": incident,
    })
}

impl Webhook {
    pub(super) fn new(url: Uri) -> Webhook {
        Webhook {
            url,
            places: Arc::new(Semaphore::new(MAX_WAITING_COUNT as usize)),
            turn: Arc::default(),
        }
    }

    pub(super) fn send(&self, cluster_id: Option<String>, incident: &Incident) {
        // The path of the address is a secret.
        let (host, id) = (
            self.url.host().unwrap_or_default().to_owned(),
            incident.id.clone(),
        );
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            return tracing::warn!(
                host,
                id,
                "too many messages wait for incidents.webhook, so this incident is not sent"
            );
        };
        let body = Bytes::from(message(cluster_id, incident).to_string());
        let (url, turn) = (self.url.clone(), self.turn.clone());
        tokio::spawn(async move {
            let (_place, _turn) = (place, turn.lock().await);
            for (index, pause) in PAUSES.into_iter().chain([0]).enumerate() {
                let Err((error, may_pass)) = post(&url, body.clone()).await else {
                    return;
                };
                if pause == 0 || !may_pass {
                    return tracing::error!(
                        host,
                        id,
                        error,
                        "incidents.webhook was not told of an incident: check its address"
                    );
                }
                if index == 0 {
                    tracing::warn!(
                        host,
                        id,
                        error,
                        "cannot tell incidents.webhook of an incident, will try again"
                    );
                }
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                tokio::time::sleep(Duration::from_secs(pause)).await;
            }
        });
    }

    /// Returns once no message waits.
    pub(super) async fn until_sent(&self) {
        // The semaphore is never closed.
        let _ = self.places.acquire_many(MAX_WAITING_COUNT).await;
    }
}

/// Fails with the reason, and whether another try may succeed.
async fn post(url: &Uri, body: Bytes) -> Result<(), (String, bool)> {
    let request = Request::post(url).header(CONTENT_TYPE, "application/json");
    let request = request
        .body(body)
        .map_err(|error| (error.to_string(), false))?;
    let web = litefs_backup::store::Web::new().map_err(|error| (error.to_string(), false))?;
    match web.send(request).await.map_err(|error| (error, true))? {
        status if status.is_success() => Ok(()),
        status => {
            let may_pass = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            Err((format!("it responded {status}"), may_pass))
        }
    }
}
