//! An application that runs from the files of `litefs init`. It and its visitors are in
//! `http::site`.

use super::Workload;

/// Where its server runs.
pub(crate) enum Site {
    Everywhere,
    OnPrimary,
}

impl Workload for Site {
    fn name(&self) -> &'static str {
        match self {
            Site::Everywhere => "site",
            Site::OnPrimary => "site-on-primary",
        }
    }

    fn stem(&self) -> &'static str {
        "site"
    }

    fn says(&self) -> &'static str {
        match self {
            Site::Everywhere => {
                "an application as `litefs init` deploys it, compared with one plain machine"
            }
            Site::OnPrimary => "the same on the primary only; the other nodes keep its assets",
        }
    }

    fn journals(&self) -> &'static [&'static str] {
        &["wal"]
    }

    fn is_http(&self) -> bool {
        true
    }
}
