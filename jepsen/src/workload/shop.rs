//! The shop: workloads of the proxy with databases and checkers of their own. `http::shop` has
//! their clients.

use super::Workload;

/// One of them.
pub(crate) struct Part {
    name: &'static str,
    says: &'static str,
}

pub(crate) const NUMBERS: Part = Part {
    name: "numbers",
    says: "through the proxy: a counter and a job queue, whose results must be unique",
};
pub(crate) const LARGE_REPORTS: Part = Part {
    name: "large-reports",
    says: "through the proxy: numbers, and transactions that replicas get as snapshots",
};
pub(crate) const TENANTS: Part = Part {
    name: "tenants",
    says: "through the proxy: sign-ups, which make a database by a copy of a template",
};
pub(crate) const OPERATOR: Part = Part {
    name: "operator",
    says: "through the proxy: commands that import, branch, restore and switch the durability",
};
pub(crate) const UPLOADS: Part = Part {
    name: "uploads",
    says: "through the proxy: replicated files of 1 KB to 20 MB, each with a row",
};

impl Workload for Part {
    fn name(&self) -> &'static str {
        self.name
    }

    fn says(&self) -> &'static str {
        self.says
    }

    fn journals(&self) -> &'static [&'static str] {
        &[]
    }

    fn is_http(&self) -> bool {
        true
    }
}
