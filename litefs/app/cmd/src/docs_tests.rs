//! The manual agrees with itself and with the code: links, keys, configurations, commands, limits,
//! metrics, quoted messages.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use litefs_config::{Env, KEYS, Overrides, parse};

/// A page of the manual.
struct Page {
    /// Relative to the repository.
    path: PathBuf,
    text: String,
}

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn read(path: &str) -> String {
    fs::read_to_string(top().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// All pages: those of `docs`, and those that stand by themselves.
fn pages() -> Vec<Page> {
    let mut paths: Vec<PathBuf> = [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "jepsen/README.md",
        "litefs/README.md",
        "scripts/README.md",
        "benches/README.md",
    ]
    .map(PathBuf::from)
    .into();
    let mut dirs = vec![PathBuf::from("docs")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(top().join(&dir)).unwrap() {
            let entry = entry.unwrap();
            let path = dir.join(entry.file_name());
            match entry.file_type().unwrap().is_dir() {
                true => dirs.push(path),
                false if path.extension().is_some_and(|e| e == "md") => paths.push(path),
                false => {}
            }
        }
    }
    let page = |path: PathBuf| Page {
        text: fs::read_to_string(top().join(&path)).unwrap(),
        path,
    };
    paths.into_iter().map(page).collect()
}

impl Page {
    /// The lines outside of code blocks.
    fn prose(&self) -> impl Iterator<Item = &str> {
        let mut is_code = false;
        self.text.lines().filter(move |line| {
            let is_fence = line.trim_start().starts_with("```");
            is_code ^= is_fence;
            !is_code && !is_fence
        })
    }

    /// The code blocks, each with its language.
    fn blocks(&self) -> Vec<(&str, String)> {
        let mut blocks = Vec::new();
        let mut open: Option<(&str, String)> = None;
        for line in self.text.lines() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => open = Some((language, String::new())),
                (Some(_), Some(_)) => blocks.extend(open.take()),
                (None, Some((_, text))) => {
                    text.push_str(line);
                    text.push('\n');
                }
                (None, None) => {}
            }
        }
        blocks
    }

    /// What stands between backticks outside of code blocks.
    fn spans(&self) -> Vec<String> {
        let prose: Vec<&str> = self.prose().collect();
        let prose = prose.join("../../..");
        let spans = prose.split('`').skip(1).step_by(2);
        spans.map(|span| span.replace('\n', " ")).collect()
    }

    /// The names by which links find its headings.
    fn anchors(&self) -> BTreeSet<String> {
        let headings = self.prose().filter(|line| line.starts_with('#'));
        headings
            .map(|heading| anchor(heading.trim_start_matches('#')))
            .collect()
    }

    /// Where its links and pictures lead.
    fn links(&self) -> Vec<&str> {
        let mut links = Vec::new();
        for line in self.prose() {
            let targets = line.split("](").skip(1);
            links.extend(targets.filter_map(|rest| rest.split(')').next()));
        }
        links
    }
}

/// The name that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase();
    let kept = kept
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// Resolves `..` without a look at the disk.
fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normal.pop()),
            Component::CurDir => {}
            part => normal.push(part),
        }
    }
    normal
}

#[test]
fn every_link_leads_to_a_page_and_a_heading_and_every_page_is_linked() {
    let pages = pages();
    let mut wrong = Vec::new();
    let mut linked: BTreeSet<PathBuf> = [PathBuf::from("README.md")].into();
    for page in &pages {
        for link in page.links() {
            if link.starts_with("http") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.path.clone(),
                file => normal(&page.path.parent().unwrap().join(file)),
            };
            let found = pages.iter().find(|page| page.path == target);
            let is_there = match (found, heading) {
                (_, "") => top().join(&target).exists(),
                (Some(found), heading) => found.anchors().contains(heading),
                (None, _) => false,
            };
            if !is_there {
                wrong.push(format!("{}: {link}", page.path.display()));
            }
            if target != page.path {
                linked.insert(target);
            }
        }
    }
    for page in &pages {
        if !page.path.ancestors().any(|part| linked.contains(part)) {
            wrong.push(format!("no page links to {}", page.path.display()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_configuration_key_in_the_manual_exists() {
    let sections: BTreeSet<&str> = KEYS
        .iter()
        .filter_map(|key| Some(key.split_once('.')?.0))
        .collect();
    let mut unknown = Vec::new();
    for page in pages() {
        for span in page.spans() {
            let name = span.split([':', ' ']).next().unwrap_or_default();
            let Some((section, rest)) = name.split_once('.') else {
                continue;
            };
            let is_a_key = rest
                .chars()
                .all(|c| c.is_ascii_lowercase() || matches!(c, '-' | '.'));
            let is_a_file = Path::new(name)
                .extension()
                .is_some_and(|e| e == "md" || e == "rs" || e == "db" || e == "seg");
            if sections.contains(section) && is_a_key && !is_a_file && !KEYS.contains(&name) {
                unknown.push(format!("{}: {name}", page.path.display()));
            }
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

#[test]
fn every_configuration_in_the_manual_is_valid() {
    let env = Env::new(
        [
            ("N", "1"),
            ("BACKUP_URL", "s3://bucket/app"),
            ("HOSTNAME", "node1"),
            ("FLY_MACHINE_ID", "m1"),
            ("FLY_APP_NAME", "app"),
        ]
        .map(|(k, v)| (k.to_owned(), v.to_owned())),
        "node1".to_owned(),
    );
    let mut count = 0;
    for page in pages() {
        for (language, text) in page.blocks() {
            let first = text
                .lines()
                .find(|line| !line.starts_with('#'))
                .unwrap_or_default();
            let is_ours = KEYS
                .iter()
                .any(|key| Some(key.split('.').next().unwrap()) == first.split(':').next());
            if language != "yaml" || !is_ours {
                continue;
            }
            count += 1;
            if let Err(error) = parse(&text, &Overrides::default(), &env) {
                panic!("{}: {error}\n{text}", page.path.display());
            }
        }
    }
    assert!(count >= 5, "{count} configurations found");
}

/// Lines of the manual in which a `litefs` command stands as it would be typed.
fn commands(page: &Page) -> Vec<String> {
    let blocks = page.blocks();
    let of_blocks = blocks
        .iter()
        .filter(|(language, _)| matches!(*language, "" | "sh"));
    let lines = of_blocks.flat_map(|(_, text)| text.lines());
    let lines = lines.map(|line| line.trim_end_matches('\\').to_owned());
    let all = lines.chain(page.spans());
    all.filter(|line| line.starts_with("litefs ") && !line.contains(['[', '|', '$']))
        .collect()
}

#[test]
fn every_command_in_the_manual_is_understood() {
    use clap::error::ErrorKind::{InvalidSubcommand, InvalidValue, UnknownArgument};
    let mut wrong = Vec::new();
    let mut count = 0;
    for page in pages() {
        for line in commands(&page) {
            let words = shlex::split(&line).unwrap_or_default();
            let words = words.iter().map(|word| match word.as_str() {
                "URL" => "http://node2:20202",
                "DURATION" => "1s",
                "VALUE" => "quorum",
                "LEVEL" => "strong",
                word => word,
            });
            let words: Vec<&str> = words.take_while(|word| !word.starts_with('>')).collect();
            if words[1].chars().all(|c| c.is_uppercase()) {
                continue;
            }
            count += 1;
            let Err(error) = crate::check(&words) else {
                continue;
            };
            // A text may name a command without all that it needs, and a flag without its value.
            let is_wrong = match error.kind() {
                UnknownArgument | InvalidSubcommand => true,
                InvalidValue => !words[words.len() - 1].starts_with('-'),
                _ => false,
            };
            if is_wrong {
                wrong.push(format!("{}: {line}: {}", page.path.display(), error.kind()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(count >= 40, "{count} commands found");
}

/// The subcommands and flags of a `litefs` command, without their values.
fn shape(command: &str) -> BTreeSet<&str> {
    let words: Vec<&str> = command.split_whitespace().skip(1).collect();
    let is_group = matches!(
        words.first(),
        Some(&("backup" | "cluster" | "lost" | "secret" | "token"))
    );
    let own = words
        .into_iter()
        .take_while(|word| !matches!(*word, "--" | "#" | "|"));
    own.enumerate()
        .filter(|(index, word)| *index <= usize::from(is_group) || word.starts_with('-'))
        .map(|(_, word)| word.trim_start_matches('-'))
        .collect()
}

/// Everything that `it::manual` runs: its scripts, the blocks that they name, and the quick start.
fn scripts_of_the_manual_tests(pages: &[Page]) -> String {
    let files = fs::read_dir(top().join("litefs/tests/it/manual")).unwrap();
    let scripts: String = files
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect();
    let blocks_of = |name: &str| {
        let is_manual = |page: &&Page| !page.path.starts_with("docs/internals/formats");
        let page = pages
            .iter()
            .filter(is_manual)
            .find(|page| page.path.ends_with(name));
        page.unwrap_or_else(|| panic!("no page {name}")).blocks()
    };
    let mut all = scripts.clone();
    for call in scripts.lines().filter(|line| line.starts_with("block ")) {
        let words = shlex::split(call).unwrap();
        let block = blocks_of(&words[1])
            .into_iter()
            .find(|(_, text)| text.contains(&words[2]));
        all += &block
            .unwrap_or_else(|| panic!("the manual has no {call}"))
            .1;
    }
    for (language, text) in blocks_of("quick-start.md") {
        if language == "sh" {
            all += &text;
        }
    }
    all
}

#[test]
fn every_command_in_the_manual_is_run_with_its_flags_by_an_integration_test() {
    let pages = pages();
    let scripts = scripts_of_the_manual_tests(&pages);
    let lines = scripts.lines().filter(|line| !line.starts_with('#'));
    let mut run: Vec<BTreeSet<&str>> = lines
        .flat_map(|line| {
            line.match_indices("litefs ")
                .map(|(at, _)| shape(&line[at..]))
        })
        .collect();
    // `it::adoption` runs these.
    run.push(shape("litefs adopt --nothing --config"));
    run.push(shape("litefs leave --as-before --config"));
    // `it::releases` runs these.
    run.push(shape("litefs deploy --url --json"));
    run.push(shape(
        "litefs restore --before-deploy --dry-run --release --yes --url",
    ));
    let mut missing: Vec<String> = pages.iter().flat_map(commands).collect();
    missing.retain(|command| {
        let wanted = shape(command);
        !wanted.contains("COMMAND") && !run.iter().any(|shape| shape.is_superset(&wanted))
    });
    assert!(
        missing.is_empty(),
        "add these to a script in litefs/tests/it/manual: {missing:#?}"
    );
}

#[test]
fn every_make_target_and_script_in_the_manual_exists() {
    let makefile = read("Makefile");
    let phony = makefile.lines().filter(|line| line.starts_with(".PHONY:"));
    let targets = Vec::from_iter(phony.flat_map(str::split_whitespace));
    for page in pages() {
        let blocks = page.blocks();
        let lines = blocks
            .iter()
            .flat_map(|(_, text)| text.lines().map(str::to_owned));
        for line in lines.chain(page.spans()) {
            let exists = match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["make", target, ..] => targets.contains(&target),
                [path, ..] if path.starts_with("scripts/") || path.starts_with("benches/") => {
                    top().join(path).exists()
                }
                _ => true,
            };
            assert!(exists, "{}: {line}", page.path.display());
        }
    }
}

/// What the pages with limits say, and where the code says it.
const LIMITS: &[(&str, &str, &str)] = &[
    (
        "200 unauthorized connections a second",
        "common/net/src/rate.rs",
        "FAILURES_PER_SECOND: u32 = 200;",
    ),
    (
        "128 KiB of headers",
        "replication/rpc/src/connection.rs",
        "MAX_HEAD_LEN: usize = 128 << 10;",
    ),
    (
        "headers may total 32 KiB",
        "replication/rpc/src/connection.rs",
        "MAX_CLIENT_HEAD_LEN: usize = 32 << 10;",
    ),
    (
        "pauses for 60 s",
        "common/base/src/timeouts.rs",
        "BODY_STALL: Duration = Duration::from_secs(60);",
    ),
    (
        "1000 bytes a second",
        "replication/rpc/src/limits/body.rs",
        "TIME_PER_BYTE: Duration = Duration::from_millis(1);",
    ),
    (
        "256 MiB for all bodies",
        "replication/rpc/src/limits.rs",
        "MAX_BUFFERED_LEN: usize = 256 << 20;",
    ),
    (
        "3072 unauthorized connections",
        "replication/rpc/src/server.rs",
        "MAX_UNPROVED: usize = 3072;",
    ),
    (
        "1024 bytes at most",
        "common/base/src/db_name.rs",
        "MAX_DB_NAME_LEN: usize = 1024;",
    ),
    (
        "247 in each part",
        "app/node/src/api.rs",
        r#"MAX_PART_LEN: usize = 255 - "-journal".len();"#,
    ),
    (
        "65,535 databases",
        "replication/stream/src/message.rs",
        "MAX_STREAMS: usize = u16::MAX as usize;",
    ),
    (
        "67,108,864 pages",
        "replication/stream/src/message.rs",
        "MAX_CHECKSUMS: u32 = 1 << 26;",
    ),
    (
        "*large* above 64 MiB",
        "storage/db/src/primary/full_scan.rs",
        "MAX_RANGE_LEN: usize = 64 << 20;",
    ),
    (
        "one more for each 10 MB",
        "common/base/src/timeouts.rs",
        "Duration::from_micros(len / 10)",
    ),
    (
        "waits five seconds for a majority",
        "common/base/src/timeouts.rs",
        "COMMIT_PATIENCE: Duration = Duration::from_secs(5);",
    ),
    (
        "a handoff waits five seconds",
        "common/base/src/timeouts.rs",
        "DRAIN: Duration = Duration::from_secs(5);",
    ),
    (
        "10 minutes and 1 GiB",
        "common/config/src/resolved.rs",
        "DEFAULT_RETENTION: Duration = Duration::from_secs(10 * 60);",
    ),
    (
        "10 minutes and 1 GiB",
        "common/config/src/resolved.rs",
        "DEFAULT_RETENTION_SIZE_BYTES: u64 = 1 << 30;",
    ),
    (
        "the total fits in 256 MiB",
        "storage/db/src/diverged/mod.rs",
        "KEPT_BYTES: u64 = 256 << 20;",
    ),
    (
        "64 KiB and 200 lines",
        "replication/proxy/src/server.rs",
        "MAX_HEADERS: usize = 200;",
    ),
    (
        "32,768 clients",
        "replication/proxy/src/server.rs",
        "MAX_CONNECTIONS: usize = 32_768;",
    ),
    (
        "4096 forwarded requests",
        "replication/rpc/src/server.rs",
        "MAX_FORWARDING: usize = 4096;",
    ),
    (
        "3500 bytes and 40 databases",
        "replication/proxy/src/token.rs",
        "MAX_LEN: usize = 3500;",
    ),
    (
        "3500 bytes and 40 databases",
        "replication/proxy/src/token.rs",
        "MAX_DATABASES: usize = 40;",
    ),
    (
        "takes a database back 3 seconds",
        "common/base/src/timeouts.rs",
        "LOAN_TTL: Duration = Duration::from_secs(3);",
    ),
];

#[test]
fn the_limits_in_the_manual_are_those_of_the_code() {
    let limits = ["limits", "http-api"].map(|name| read(&format!("docs/reference/{name}.md")));
    let limits = limits.concat();
    for (said, file, code) in LIMITS {
        assert!(
            limits.contains(said),
            "neither limits.md nor http-api.md says {said:?}"
        );
        let source = read(&format!("litefs/{file}"));
        assert!(
            source.contains(code),
            "{file} has no `{code}`: correct {said:?} in docs/reference, and this table"
        );
    }
}

/// All source code, with texts that go over several lines joined.
fn source() -> String {
    let mut source = String::new();
    let mut dirs = [
        "litefs/src",
        "litefs/formats",
        "litefs/common",
        "litefs/storage",
        "litefs/replication",
        "litefs/platform",
        "litefs/app",
        "consensus/src",
        "fuse/src",
    ]
    .map(|dir| top().join(dir))
    .to_vec();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => dirs.push(path),
                false => source.push_str(&fs::read_to_string(path).unwrap_or_default()),
            }
        }
    }
    let mut parts = source.split("\\\n");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |joined, part| joined + part.trim_start())
}

#[test]
fn messages_that_the_manual_quotes_exist() {
    let source = source();
    let page = read("docs/operate/troubleshooting.md");
    let quotes: Vec<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("> "))
        .collect();
    assert!(quotes.len() > 5);
    for quote in quotes {
        assert!(source.contains(quote), "no message says {quote:?}");
    }
}

/// Collects the names of metrics that stand in `text` between two `quote`s.
fn metrics_in(text: &str, quote: char) -> BTreeSet<&str> {
    let is_name = |part: &&str| {
        let rest = part
            .strip_prefix("litefs_")
            .or(part.strip_prefix("process_"));
        let rest = rest.unwrap_or_default();
        !rest.is_empty() && (rest.chars()).all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
    };
    text.split(quote).filter(is_name).collect()
}

#[test]
fn the_manual_lists_the_metrics_of_the_code() {
    let (source, page) = (source(), read("docs/reference/metrics.md"));
    let (in_code, listed) = (metrics_in(&source, '"'), metrics_in(&page, '`'));
    assert!(in_code.len() > 20);
    let differing: Vec<_> = in_code.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "correct docs/reference/metrics.md: {differing:?}"
    );
}

#[test]
fn pictures_are_what_their_sources_say() {
    let drawn = std::process::Command::new(top().join("scripts/draw"))
        .arg("--check")
        .output();
    let Ok(drawn) = drawn else {
        litefs_testkit::skip!("no python3");
    };
    assert!(
        drawn.status.success(),
        "{}",
        String::from_utf8_lossy(&drawn.stderr)
    );
}

/// Splits what follows `INV-` into area, number and rest: `DB-2)` is of DB, 2.
fn invariant(text: &str) -> Option<(String, u32, &str)> {
    let (area, rest) = text.split_once('-')?;
    // Other texts have the prefix too, such as those of this test.
    let is_area = area.chars().all(|c| c.is_ascii_uppercase());
    let end = rest.find(|c: char| !c.is_ascii_digit());
    let end = end.unwrap_or(rest.len());
    let no = rest[..end].parse().ok().filter(|_| is_area)?;
    Some((area.to_owned(), no, &rest[end..]))
}

#[test]
fn the_manual_lists_the_invariants_that_the_code_cites() {
    let source = source();
    let cited = source.split("INV-").skip(1).filter_map(invariant);
    let cited: BTreeSet<(String, u32)> = cited.map(|(area, no, _)| (area, no)).collect();
    let page = read("docs/internals/invariants.md");
    let mut listed = BTreeSet::new();
    for (area, first, rest) in page.split("\n| INV-").skip(1).filter_map(invariant) {
        // `| INV-REPL-1 to -5 |` and `| INV-QUORUM-1, -2 |` list several.
        let last = rest.split('|').next().unwrap().trim().rsplit('-').next();
        let last = last.and_then(|no| no.parse().ok()).unwrap_or(first);
        listed.extend((first..=last).map(|no| (area.clone(), no)));
    }
    let unlisted: Vec<_> = cited.difference(&listed).collect();
    let gone: Vec<_> = listed.difference(&cited).collect();
    assert!(
        unlisted.is_empty() && gone.is_empty(),
        "not listed: {unlisted:?}; in no code: {gone:?}"
    );
}
