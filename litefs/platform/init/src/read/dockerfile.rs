//! Reads what a stage of a Dockerfile runs. Settings of a base image are not visible.

use super::words;

/// The lines around the block that init adds. The block is no part of what the parser reads.
pub(crate) const BEGIN: &str = "# litefs init: begin\n";
pub(crate) const END: &str = "# litefs init: end\n";

/// `ENTRYPOINT` or `CMD`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) words: Vec<String>,
    pub(crate) is_shell_form: bool,
}

/// A stage, with everything that it inherits from earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stage {
    pub(crate) name: String,
    /// The image at the root of the stage.
    pub(crate) base: String,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) user: Option<String>,
    pub(crate) workdir: String,
    pub(crate) ports: Vec<u16>,
    pub(crate) volumes: Vec<String>,
    pub(crate) entrypoint: Start,
    pub(crate) cmd: Start,
    /// The arguments of `HEALTHCHECK`.
    pub(crate) health_check: String,
    args: Vec<(String, String)>,
    shell: Vec<String>,
    has_own_cmd: bool,
    has_run_shell: bool,
}

/// A Dockerfile.
#[derive(Debug, Default)]
pub(crate) struct Dockerfile {
    pub(crate) path: String,
    /// The text before and after init's block.
    pub(crate) around: (String, String),
    pub(crate) block: Option<String>,
    /// The stage that is built.
    pub(crate) stage: Stage,
    pub(crate) has_later_stages: bool,
    /// Files named litefs.yml that it copies.
    pub(crate) configs: Vec<String>,
    /// An instruction outside the block installs or starts litefs.
    pub(crate) has_litefs: bool,
}

impl Dockerfile {
    pub(crate) fn parse(path: &str, text: &str) -> Self {
        Self::parse_up_to(path, text, None)
    }

    /// Reads up to the end of the stage `name`, or else to the end.
    pub(crate) fn parse_up_to(path: &str, text: &str, name: Option<&str>) -> Self {
        let text = format!("{}\n", text.strip_suffix('\n').unwrap_or(text));
        let mut file = Self {
            path: path.to_owned(),
            around: (format!("{text}\n"), String::new()),
            ..Self::default()
        };
        if let Some((before, rest)) = text.split_once(BEGIN)
            && let Some((block, after)) = rest.split_once(END)
        {
            file.around = (before.to_owned(), after.to_owned());
            file.block = Some(format!("{BEGIN}{block}{END}"));
        }
        let own = format!("{}{}", file.around.0, file.around.1);
        let mut directives = own.lines().take_while(|line| line.starts_with('#'));
        let has_backtick = directives.any(|line| line.replace(' ', "") == "#escape=`");
        let escape = if has_backtick { '`' } else { '\\' };
        // The first entry holds the ARGs before any FROM.
        let mut earlier: Vec<Stage> = Vec::new();
        for line in instructions(&own, escape) {
            let (keyword, rest) = line.split_once(char::is_whitespace).unwrap_or_default();
            let (keyword, rest) = (keyword.to_ascii_uppercase(), rest.trim());
            file.has_litefs |= rest.contains("bin/litefs") || rest.contains("litefs mount");
            match keyword.as_str() {
                "FROM" if name.is_some_and(|it| it.eq_ignore_ascii_case(&file.stage.name)) => {
                    file.has_later_stages = true;
                    break;
                }
                "FROM" => {
                    earlier.push(std::mem::take(&mut file.stage));
                    file.stage = Stage::after(&earlier, rest, escape);
                }
                "COPY" | "ADD" => {
                    let mut paths = words::of_instruction(rest, escape, &[]);
                    paths.pop();
                    paths.retain(|path| path.ends_with("litefs.yml"));
                    file.configs.extend(paths);
                }
                _ => file.stage.apply(&keyword, rest, escape, earlier.first()),
            }
        }
        file.has_litefs |= file.command(None).first().is_some_and(|it| it == "litefs");
        file
    }

    /// Returns what the container runs, with `cmd` in place of its `CMD`.
    pub(crate) fn command(&self, cmd: Option<Vec<String>>) -> Vec<String> {
        let Stage { entrypoint, .. } = &self.stage;
        let cmd = cmd.unwrap_or_else(|| self.stage.cmd.words.clone());
        match entrypoint.is_shell_form {
            true => entrypoint.words.clone(),
            false => [entrypoint.words.clone(), cmd].concat(),
        }
    }

    pub(crate) fn has_shell(&self) -> bool {
        let base = &self.stage.base;
        let is_bare = base == "scratch" || base.contains("distroless") || base.contains("/static");
        !is_bare || self.stage.has_run_shell
    }
}

impl Stage {
    fn after(earlier: &[Stage], from: &str, escape: char) -> Self {
        let globals = earlier.first().map_or(&[][..], |first| &first.args);
        let mut words = words::of_instruction(from, escape, globals);
        words.retain(|word| !word.starts_with("--"));
        let word = |index: usize| words.get(index).cloned().unwrap_or_default();
        let base = word(0).to_lowercase();
        let parent = earlier.iter().rfind(|stage| stage.name == base).cloned();
        Self {
            name: word(2).to_lowercase(),
            has_own_cmd: false,
            ..parent.unwrap_or(Self {
                base,
                ..Self::default()
            })
        }
    }

    fn apply(&mut self, keyword: &str, rest: &str, escape: char, globals: Option<&Stage>) {
        let known = [self.args.as_slice(), &self.env].concat();
        let words = match keyword {
            "RUN" => Vec::new(),
            _ => words::of_instruction(rest, escape, &known),
        };
        let pair = |word: &String| {
            let (name, value) = word.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        };
        match (keyword, words.as_slice()) {
            ("ARG", _) => {
                let global =
                    |name: &String| globals?.args.iter().rfind(|it| it.0 == *name).cloned();
                let args = words
                    .iter()
                    .filter_map(|it| pair(it).or_else(|| global(it)));
                self.args.extend(args);
            }
            ("ENV", [name, value @ ..]) if !name.contains('=') => {
                self.set((name.clone(), value.join(" ")));
            }
            ("ENV", _) => words.iter().filter_map(pair).for_each(|it| self.set(it)),
            ("USER", [user]) => self.user = Some(user.clone()),
            ("WORKDIR", [dir, ..]) if dir.starts_with('/') => self.workdir = words.join(" "),
            ("WORKDIR", _) => self.workdir = format!("{}/{}", self.workdir, words.join(" ")),
            ("EXPOSE", _) => {
                let port = |word: &String| word.trim_end_matches("/tcp").parse::<u16>().ok();
                self.ports.extend(words.iter().filter_map(port));
            }
            ("VOLUME", _) => self
                .volumes
                .extend(serde_json::from_str(rest).unwrap_or(words)),
            ("HEALTHCHECK", _) => self.health_check = words::expand(rest, &known),
            ("RUN", _) => self.has_run_shell |= !rest.starts_with('['),
            ("SHELL", _) => self.shell = serde_json::from_str(rest).unwrap_or_default(),
            ("CMD", _) => (self.cmd, self.has_own_cmd) = (self.start(rest), true),
            ("ENTRYPOINT", _) => {
                self.entrypoint = self.start(rest);
                if !self.has_own_cmd {
                    self.cmd = Start::default();
                }
            }
            _ => {}
        }
    }

    fn set(&mut self, variable: (String, String)) {
        self.env.retain(|(name, _)| *name != variable.0);
        self.env.push(variable);
    }

    fn start(&self, text: &str) -> Start {
        let list = serde_json::from_str::<Vec<String>>(text).ok();
        Start {
            is_shell_form: list.is_none(),
            words: list.unwrap_or_else(|| words::of_shell_line(text, &self.shell)),
        }
    }
}

/// Says which limit a Dockerfile is past. Each stage and each `$` copies variables.
pub(crate) fn excess(text: &str) -> Option<&'static str> {
    let all = instructions(text, '\\');
    let all = Vec::from_iter(all.iter().map(|line| line.to_ascii_uppercase()));
    let stages = all.iter().filter(|line| line.starts_with("FROM "));
    let expanded = all.iter().filter(|line| !line.starts_with("RUN "));
    let dollars = expanded.flat_map(|line| line.matches('$'));
    match () {
        () if stages.count() > 300 => Some("it has more than 300 stages"),
        () if all.len() > 2000 => Some("it has more than 2000 instructions"),
        () if dollars.count() > 2000 => Some("it uses variables more than 2000 times"),
        () => None,
    }
}

/// Joins continued lines, and drops comments and the bodies of here-documents.
fn instructions(text: &str, escape: char) -> Vec<String> {
    let (mut all, mut open, mut lines) = (Vec::new(), String::new(), text.lines());
    while let Some(line) = lines.next().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        open.push_str(line.strip_suffix(escape).unwrap_or(line));
        if line.ends_with(escape) {
            continue;
        }
        for word in open.split_whitespace() {
            let end = word.strip_prefix("<<").unwrap_or_default();
            let end = end.trim_matches(['-', '\'', '"']);
            if end.starts_with(char::is_alphabetic) {
                lines.find(|line| line.trim() == end);
            }
        }
        all.push(std::mem::take(&mut open).trim().to_owned());
    }
    all.push(open.trim().to_owned());
    all
}
