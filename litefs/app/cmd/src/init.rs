//! Gives the crate `init` what `litefs init` needs from this one.

use crate::exit;
use litefs_base::{chain, version};
use litefs_config::{self as config, Env, Overrides};

pub(crate) struct Litefs;

impl litefs_init::Product for Litefs {
    fn new_secret(&self) -> std::io::Result<String> {
        litefs_security::random_text()
    }

    fn is_database(&self, path: &std::path::Path) -> bool {
        litefs_base::files::is_database(path)
    }

    fn check_yaml_size(&self, text: &str) -> Result<(), String> {
        config::check_yaml_size(text).map_err(|error| chain(&error))
    }

    fn check_config(&self, text: &str, env: &[(&str, &str)]) -> Result<(), String> {
        let variables = env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let env = Env::new(variables, "node1".to_owned()).with_unset_as("");
        let parsed = config::parse(text, &Overrides::default(), &env);
        parsed.map(drop).map_err(|error| chain(&error))
    }

    fn check_backup(&self, url: &str) -> Result<(), String> {
        url.parse::<litefs_types::location::Location>().map(drop)
    }

    fn backup_seconds(&self, database_count: u32) -> u64 {
        let prices = litefs_cost::Prices::parse(litefs_cost::BUILT_IN_PRICES);
        let interval = |prices| litefs_cost::interval_below_machines(database_count, &prices);
        prices.map_or(1, |prices| interval(prices).as_secs())
    }

    fn version(&self) -> &str {
        version::text()
    }
}

pub(super) fn run(args: &litefs_init::Args) -> anyhow::Result<i32> {
    match litefs_init::run(args, &Litefs) {
        Err(error) if error.is_usage() => {
            eprintln!("litefs: {}", chain(&error));
            Ok(exit::USAGE)
        }
        end => Ok(end?),
    }
}
