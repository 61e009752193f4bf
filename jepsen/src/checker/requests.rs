//! Guarantees about single requests of the site. No fault excuses a violation.
//!
//! | guarantee | |
//! |---|---|
//! | once | no request sends its mail twice, even if its commit is lost (INV-PROXY-7) |
//! | streamed | the writer's next read has the row that its stream has committed (INV-PROXY-11) |
//! | deleted | no new visitor gets a photo whose deletion was acknowledged before |
//!
//! The site runs with `gated`, so a failover keeps each acknowledged commit and deletion. A visit
//! sends one request at a time, so its responses are in the order of real time.

use super::{Anomaly, Evidence, Visit, Visits, anomaly};

/// Checks the requests, if the run has any visits.
#[must_use]
pub fn requests(evidence: &Evidence) -> Vec<Anomaly> {
    (evidence.watched.receipts.site.as_ref()).map_or_else(Vec::new, |site| faults(&site.cluster))
}

fn faults(visits: &Visits) -> Vec<Anomaly> {
    // The next worker may repeat a job.
    let mails = (visits.effects.iter()).filter(|(cause, _)| !cause.starts_with("job "));
    let mut all = Vec::from_iter(
        (mails.filter(|(_, count)| **count > 1))
            .map(|(cause, count)| anomaly("once", "", format!("{cause} sent {count} mails"))),
    );
    for visit in &visits.all {
        all.extend(stale_read("streamed", visit, "POST /stream/", "found"));
        all.extend(stale_read(
            "deleted",
            visit,
            "POST /pictures/remove/",
            "missing",
        ));
    }
    all
}

/// Reports a response that follows the one to `write`, and has another body than `wanted`.
fn stale_read(
    guarantee: &'static str,
    visit: &Visit,
    write: &str,
    wanted: &str,
) -> Option<Anomaly> {
    let mut responses = visit.responses.iter();
    let written = responses.find(|response| response.starts_with(write))?;
    let stale = responses.find(|response| !response.ends_with(wanted))?;
    let (kind, id, begin) = (visit.kind, visit.id, visit.begin);
    let text = format!("{kind} {id} at {begin} got {stale:?} after {written:?}");
    Some(anomaly(guarantee, "", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violated(responses: &[&str], mails: &[(&str, usize)]) -> Vec<&'static str> {
        let visits = Visits {
            all: vec![Visit {
                responses: Vec::from_iter(responses.iter().map(ToString::to_string)),
                ..Visit::default()
            }],
            effects: (mails.iter().map(|(cause, count)| ((*cause).into(), *count))).collect(),
        };
        Vec::from_iter(faults(&visits).iter().map(|anomaly| anomaly.guarantee))
    }

    #[test]
    fn a_job_may_send_its_mail_twice_but_no_request_may() {
        assert!(violated(&[], &[("GET /pay/1", 1), ("job 2", 2)]).is_empty());
        for cause in ["GET /pay/1", "GET /feed for 1", "POST /notes/1"] {
            assert_eq!(violated(&[], &[(cause, 2)]), ["once"], "{cause}");
        }
    }

    #[test]
    fn the_read_after_a_stream_must_have_its_row() {
        let stream = "POST /stream/1: 200 saving, saved";
        assert!(violated(&[stream], &[]).is_empty());
        assert!(violated(&[stream, "GET /notes/1: 200 found"], &[]).is_empty());
        let stale = [stream, "GET /notes/1: 200 missing"];
        assert_eq!(violated(&stale, &[]), ["streamed"]);
    }

    #[test]
    fn a_photo_may_be_served_only_until_its_deletion_is_acknowledged() {
        let (photo, missing) = ("GET /photos/1: 200 9 bytes", "GET /photos/1: 200 missing");
        let deletion = "POST /pictures/remove/1: 200 ";
        assert!(violated(&[photo, photo], &[]).is_empty());
        assert!(violated(&[photo, deletion, missing, missing], &[]).is_empty());
        let stale = [photo, deletion, missing, photo, missing];
        assert_eq!(violated(&stale, &[]), ["deleted"]);
    }
}
