//! Decides whether a request may run again after it may have reached a program. The function is
//! pure, and each path that repeats such a request asks it.
//!
//! INV-PROXY-7: a request runs again only if its page has shown that it only reads, and its first
//! run showed nothing else. The method is no evidence: RFC 9110, 9.2.1 calls a `GET` safe, but a
//! payment's return link places an order.

/// The evidence that a page only reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Page {
    /// There is none.
    #[default]
    Unknown,
    /// It had clean runs on the primary.
    Proven,
    /// It is in `proxy.local` or `proxy.passthrough`, or the request only asks for options.
    Listed,
}

/// The reason to run a request again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The run has no response for the client. Its connection broke, its node lost the role, or no
    /// majority confirmed its output.
    Lost,
    /// The run ended with a status below 500, and another program may have its file or session.
    Missed,
    /// The run ended with a server error.
    Failed,
    /// The run ended with a server error while the role moved.
    Handoff,
}

/// The facts of a run. Locks and commits do not name their request, so any on the node counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// The method is safe, the request asks for no upgrade, and its body can be sent again.
    pub(super) is_read: bool,
    pub(super) page: Page,
    /// This includes an earlier write lock that a program on this replica may still hold.
    pub(super) has_asked_to_write: bool,
    pub(super) has_committed: bool,
}

/// Returns whether the request may run again (INV-PROXY-7).
pub(super) fn is_allowed(facts: Facts, cause: Cause) -> bool {
    match facts.page {
        _ if !facts.is_read || facts.has_committed => false,
        // The user has kept this page from the handoff's queue, and litefs has refused its write.
        Page::Listed if cause == Cause::Handoff => true,
        _ if facts.has_asked_to_write => false,
        Page::Proven | Page::Listed => true,
        // The run itself is the evidence. A server error may be a refused write that nothing saw.
        Page::Unknown => cause == Cause::Missed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_runs_again_only_with_evidence_that_it_only_reads() {
        use Cause::*;
        let all = [Lost, Missed, Failed, Handoff];
        for (page, words, allowed) in [
            (Page::Unknown, "", &[Missed][..]),
            (Page::Proven, "", &all),
            (Page::Listed, "", &all),
            (Page::Unknown, "asked", &[]),
            (Page::Proven, "asked", &[]),
            (Page::Listed, "asked", &[Handoff]),
            (Page::Unknown, "committed", &[]),
            (Page::Proven, "committed", &[]),
            (Page::Listed, "committed", &[]),
            (Page::Listed, "asked committed", &[]),
            (Page::Unknown, "post", &[]),
            (Page::Proven, "post", &[]),
            (Page::Listed, "post", &[]),
        ] {
            let facts = Facts {
                is_read: !words.contains("post"),
                page,
                has_asked_to_write: words.contains("asked"),
                has_committed: words.contains("committed"),
            };
            for cause in all {
                let want = allowed.contains(&cause);
                assert_eq!(is_allowed(facts, cause), want, "{facts:?} {cause:?}");
            }
        }
    }
}
