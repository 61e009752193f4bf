//! An application that runs from the files of `litefs init`. It and its visitors are in
//! `http::site`.

use super::Workload;

pub(crate) struct Site;

impl Workload for Site {
    fn name(&self) -> &'static str {
        "site"
    }

    fn says(&self) -> &'static str {
        "an application as `litefs init` deploys it, compared with one plain machine"
    }

    fn journals(&self) -> &'static [&'static str] {
        &["wal"]
    }

    fn is_http(&self) -> bool {
        true
    }
}
