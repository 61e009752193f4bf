//! The nodes of `litefs dev`. Dropping the cluster stops them, and removes temporary data.
//!
//! ```text
//! DIR/fra          a region's mount
//! DIR/.nodes/fra   its litefs.yml, log and data
//! DIR/files/fra    its copy of the project
//! DIR/tmp/fra      its TMPDIR
//! DIR/home/fra     its HOME
//! DIR/.nodes/moved what the regions had at a path before it became a link
//! ```
//! In a new cluster the first region starts alone. Its program can so create its tables before
//! the copies on replicas start.

use std::fs::{self, File};
use std::io::{self, BufRead as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use litefs_types::Region;

use super::directory::{claim, make_dir};
use super::evidence::Evidence;
use super::files::{Copies, Listing, can_copy, copy_in, is_inside, link_into_mount};
use super::moves::{self, Moved};
use super::plan::{self, Plan, Ports, Site};
use super::ports::Search;
use super::program::{LITEFS, Link, MIGRATED, STARTED};
use super::relay::{self, Network, Relay, Uplink};
use super::release::{Release, Start};
use super::{Args, calls, covered, homes, say};
use crate::local_cluster::LocalCluster;
use crate::node_process::{NodeProcess, is_interrupted, wait_until};
use litefs_base::illness::Cause;
use litefs_config::NodeUrl;
use litefs_deploy::{Report, Stage};
use litefs_net::Dialer;
use litefs_rpc::behaviour::{DEV_PROJECT, DEV_WRITES};
use litefs_rpc::client::{Client, ClientError, path_with_query};
use litefs_rpc::cluster::Overview;

/// The first port of each kind. They lie below the ports that the kernel gives to connections.
const FIRST_RELAY_PORT: u16 = 20302;
const FIRST_PROGRAM_PORT: u16 = 20402;
/// How long the first program may take to listen, before the others start anyway.
const HEAD_START: Duration = Duration::from_secs(15);
/// The same, if other entries of `exec` run before it.
const LONG_HEAD_START: Duration = Duration::from_secs(60);
const FORMING: Duration = Duration::from_secs(120);
const REQUEST: Duration = Duration::from_secs(20);
const END: Duration = Duration::from_secs(40);
/// This file in the nodes' directory says that all regions have the files of the setup.
const SPREAD: &str = "spread";
/// This file there has the index of the last primary.
const LAST_PRIMARY: &str = "last-primary";
const CALM_POLL: Duration = Duration::from_millis(50);

pub(super) struct Node {
    index: usize,
    pub(super) name: String,
    pub(super) ports: Ports,
    pub(super) process: NodeProcess,
    /// Has its litefs.yml, log and data.
    home: PathBuf,
    /// Its programs run here.
    work: PathBuf,
}

pub(super) struct Cluster {
    pub(super) plan: Plan,
    pub(super) nodes: Vec<Node>,
    pub(super) network: Arc<Network>,
    pub(super) dir: PathBuf,
    pub(super) is_kept: bool,
    /// The directory had no data of a node.
    is_first_run: bool,
    import: Option<PathBuf>,
    /// The current release, if the nodes take part in deploys.
    pub(super) release: Option<Release>,
    project: PathBuf,
    /// The copies of the project, and when to look for edits again.
    copies: Option<(Copies, Instant)>,
    moved: Vec<Moved>,
    pub(super) evidence: Evidence,
    /// Keeps a second `litefs dev` out of the directory.
    _lock: File,
}

impl Cluster {
    /// Makes the directories, chooses the ports, and starts the network. The program has `taken`.
    pub(super) fn prepare(plan: Plan, args: &Args, taken: &[u16]) -> anyhow::Result<Cluster> {
        let import = args.import.as_ref().map(|path| {
            fs::canonicalize(path).with_context(|| format!("--import {}", path.display()))
        });
        let import = import.transpose()?;
        let (ports, relays) = choose_ports(args.port, plan.regions.len(), taken)?;
        let network = Network::start(&plan.regions, relays).context("start the network")?;
        let dir = make_dir(args.dir.as_deref())?;
        let lock = claim(&dir, &plan).with_context(|| format!("use {}", dir.display()))?;
        let project = std::env::current_dir().context("find this directory")?;
        let nodes = ports.into_iter().enumerate().map(|(index, ports)| Node {
            index,
            name: plan.name(index),
            ports,
            process: NodeProcess::new(dir.join(plan.name(index))),
            home: dir.join(".nodes").join(plan.name(index)),
            work: project.clone(),
        });
        let mut cluster = Cluster {
            nodes: nodes.collect(),
            is_first_run: !dir.join(".nodes").join(plan.name(0)).exists(),
            plan,
            network,
            dir,
            is_kept: args.dir.is_some(),
            import,
            release: None,
            project,
            copies: None,
            moved: Vec::new(),
            evidence: Evidence::default(),
            _lock: lock,
        };
        cluster.make_copies(args)?;
        cluster.link_litefs().context("make a link to litefs")?;
        cluster.announce();
        Ok(cluster)
    }

    fn make_copies(&mut self, args: &Args) -> anyhow::Result<()> {
        let sign = self.dir.join(super::files::COPIED_PROJECT);
        // Only an earlier run with copies has left one.
        let _ = fs::remove_file(&sign);
        if !self.plan.has_program() {
            return Ok(());
        }
        let links = &self.plan.program.outer_links();
        if !can_copy(args, &self.project) || self.project.starts_with(&self.dir) {
            for (path, _) in links {
                say(format_args!(
                    "WARNING: {} is no link into the mount, because that needs a copy of this \
                     directory for each region. Let the program use a path in $LITEFS_DIR.",
                    path.display()
                ));
            }
            say(
                "All regions share this directory, so a file that the program writes here is in all.",
            );
            return Ok(());
        }
        self.set_aside().context("move the regions' files")?;
        let regions = Vec::from_iter(self.nodes.iter().map(|node| &*node.name));
        let copies = Copies::make(&self.project, &self.dir.join("files"), &regions, links)
            .context("copy this directory for each region (--shared-files needs no copy)")?;
        std::os::unix::fs::symlink(&self.project, sign).context("make a link to the project")?;
        for path in &copies.shared {
            let path = path.display();
            say(format_args!(
                "{path} is too large to copy, so all regions share it with you."
            ));
        }
        let program = &mut self.plan.program;
        for path in program.unproven.clone() {
            if !is_inside(&copies.dirs[0], &path) {
                program.unlink(&path);
            }
        }
        let links = &program.outer_links();
        self.evidence.watch_keys(&program.keys, &copies.dirs);
        self.take_imports();
        for (node, dir) in self.nodes.iter_mut().zip(&copies.dirs) {
            node.work.clone_from(dir);
        }
        self.copies = Some((copies, Instant::now()));
        for node in &self.nodes {
            homes::make(&self.dir.join("home").join(&node.name)).context("make a region's HOME")?;
        }
        links.iter().try_for_each(|link| {
            (self.link(link)).with_context(|| format!("link {} into the mount", link.0.display()))
        })
    }

    /// Lets a new cluster begin with the project's databases, and says how each one begins.
    fn take_imports(&mut self) {
        if self.nodes[1 % self.nodes.len()].home.join("data").exists() {
            return;
        }
        let is_named = |name: &str| self.import.is_some() && name == self.plan.db.as_str();
        let program = &self.plan.program;
        for link in program.imports.iter().filter(|it| !is_named(&it.1)) {
            let path = plan::quote(&link.0.to_string_lossy());
            say(format_args!(
                "The regions begin with a copy of {path}. Yours stays as it is."
            ));
            self.moved.push((link.clone(), moves::original(&link.0)));
        }
        for link in program.links.iter().filter(|it| it.0.is_file()) {
            if !program.imports.contains(link) && !is_named(&link.1) {
                let path = plan::quote(&link.0.to_string_lossy());
                say(format_args!(
                    "{path} begins empty, as in production. `--link {path} --import {path}` brings yours in."
                ));
            }
        }
    }

    /// Returns a region's `HOME` or its copy, and the program's path below that.
    fn locate<'a>(&self, node: &Node, path: &'a Path) -> (PathBuf, &'a Path) {
        match path.strip_prefix("~") {
            Ok(rest) => (self.dir.join("home").join(&node.name), rest),
            Err(_) => (
                copy_in(&self.project, &self.dir.join("files").join(&node.name)),
                path,
            ),
        }
    }

    /// Makes room for new links. The mount gets the last primary's files, if that has some.
    fn set_aside(&mut self) -> io::Result<()> {
        let last = fs::read_to_string(self.nodes_dir().join(LAST_PRIMARY)).unwrap_or_default();
        let mut nodes = Vec::from_iter(&self.nodes);
        nodes.sort_by_key(|node| node.index.to_string() != last);
        let top = self
            .dir
            .join(format!(".nodes/moved/{}", litefs_base::clock::wall_ms()));
        self.moved = moves::unfinished(&self.dir)?;
        for link in self.plan.program.outer_links() {
            for node in &nodes {
                let ((dir, path), aside) = (
                    self.locate(node, &link.0),
                    top.join(&node.name).join(&link.0),
                );
                if moves::set_aside(&dir, path, &aside)?
                    && !self.moved.iter().any(|it| it.0 == link)
                {
                    self.moved.push((link.clone(), aside));
                    moves::note_unfinished(&self.dir, &self.moved)?;
                }
            }
        }
        Ok(())
    }

    /// Returns false for an existing path that `link` would refuse.
    pub(super) fn can_link(&self, path: &Path) -> bool {
        let (dir, below) = self.locate(&self.nodes[0], path);
        !self.has_copies()
            || is_inside(&dir, below)
            || moves::original(path).is_dir() && covered::is_possible()
    }

    fn link(&mut self, link: &Link) -> anyhow::Result<()> {
        let (mut is_linked, original) = (true, moves::original(&link.0));
        for node in &self.nodes {
            let (dir, path) = self.locate(node, &link.0);
            is_linked &= link_into_mount(&dir, path, &node.process.mount().join(&link.1))?;
        }
        if is_linked {
            return Ok(());
        }
        if original.is_dir() && covered::is_possible() {
            self.plan.program.covered.push(link.clone());
            let has_run = self.nodes[0].home.join("data").exists();
            let is_taken = has_run || self.plan.program.has_own_data;
            self.moved
                .extend(is_taken.then(|| (link.clone(), original)));
        } else {
            ensure!(
                !original.exists(),
                "all regions would write your own {}. Only a whole directory can be linked there \
                 (--files DIR), with root or user namespaces. Or let the program use $LITEFS_DIR. \
                 Remove this path from the flags and from {}",
                original.display(),
                litefs_init::STATE_PATH
            );
            say(format_args!(
                "WARNING: all regions share {} with you. It can lead into their mounts only as a \
                 directory that exists, and with root or user namespaces.",
                original.display()
            ));
        }
        Ok(())
    }

    pub(super) fn note_primary(&self, index: usize) {
        // Without the file, the first region counts.
        let (path, text) = (self.nodes_dir().join(LAST_PRIMARY), index.to_string());
        if fs::read_to_string(&path).unwrap_or_default() != text {
            let _ = fs::write(path, text);
        }
    }

    /// Starts all nodes again with another plan, and with their data. A failure keeps that data.
    pub(super) fn restart(&mut self, plan: Plan, args: &Args) -> anyhow::Result<()> {
        let restarted = self.stop_and_start(plan, args);
        self.is_kept |= restarted.is_err();
        restarted.with_context(|| {
            let places = self.moved.iter().map(|(link, aside)| {
                format!(" ({} is kept as {})", link.0.display(), aside.display())
            });
            format!("restart the regions{}", String::from_iter(places))
        })
    }

    fn stop_and_start(&mut self, plan: Plan, args: &Args) -> anyhow::Result<()> {
        ensure!(self.stop_all(), "a mount is left: see above");
        (self.plan, self.import) = (plan, None);
        self.make_copies(args)?;
        self.link_litefs().context("make a link to litefs")?;
        self.start()
    }

    /// Stops the nodes. A kept directory loses what this run has begun there, so that the next start
    /// is a first one again.
    pub(super) fn abandon(mut self) {
        if self.stop_all() && self.is_first_run {
            let own = |name| ["files", "home"].map(|dir| self.dir.join(dir).join(name));
            for node in &self.nodes {
                for dir in own(&node.name).iter().chain([&node.home]) {
                    // Only the first node may have run.
                    let _ = fs::remove_dir_all(dir);
                }
            }
        }
    }

    /// Returns whether no mount is left.
    fn stop_all(&mut self) -> bool {
        for (index, node) in self.nodes.iter().enumerate() {
            self.network.set_uplink(index, Uplink::Healthy);
            node.process.terminate();
        }
        let deadline = Instant::now() + END;
        let unmounted = self.nodes.iter_mut().map(|it| it.process.finish(deadline));
        !Vec::from_iter(unmounted).contains(&false)
    }

    pub(super) fn has_copies(&self) -> bool {
        self.copies.is_some()
    }

    /// Updates the copies. In a large project that happens less often.
    pub(super) fn pass_edits_on(&mut self) {
        let began = Instant::now();
        if let Some((copies, due)) = self.copies.as_mut().filter(|(_, due)| *due <= began) {
            let failed = copies.update().inspect_err(|error| {
                say(format_args!(
                    "An edit does not reach the regions: {error:#}"
                ));
            });
            *due = Instant::now() + failed.map_or(REQUEST, |()| END.min(began.elapsed() * 20));
        }
    }

    fn nodes_dir(&self) -> PathBuf {
        self.dir.join(".nodes")
    }

    /// Links what entries of `exec` call, and removes the signs of an earlier run.
    fn link_litefs(&self) -> io::Result<()> {
        let nodes = self.nodes_dir();
        for name in [LITEFS, MIGRATED, SPREAD, STARTED] {
            // A first run has none of them.
            let _ = fs::remove_file(nodes.join(name));
        }
        std::os::unix::fs::symlink(std::env::current_exe()?, nodes.join(LITEFS))
    }

    fn announce(&self) {
        let mut candidates = Vec::from_iter(self.plan.regions.iter().map(Region::to_string));
        let local = LocalCluster {
            followers: candidates.split_off(self.plan.candidate_count),
            candidates,
            durability: self.plan.durability.clone(),
            ports: self.nodes.iter().map(|node| node.ports.api).collect(),
        };
        local.announce();
    }

    /// Returns once every node has joined, and has caught up.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let (all, is_new) = (self.peers(), !self.nodes[0].home.join("data").exists());
        let done = self.dir.join(".nodes/setup-status");
        fs::write(&done, "").with_context(|| format!("write {}", done.display()))?;
        if !moves::unfinished(&self.dir)?.is_empty() {
            // The links exist, so no node would report these paths again.
            super::remember(self);
            say(
                "The program starts once its data is in the mount. Thousands of files take minutes.",
            );
        }
        ensure!(!is_interrupted(), "interrupted");
        let script = self.setup_script(&done)?;
        let before = self.before_setup();
        // A first run that has failed leaves only the first node's data.
        let is_alone = is_new
            || self
                .nodes
                .get(1)
                .is_some_and(|it| !it.home.join("data").exists());
        let kept = Release::kept(self.nodes.iter().map(|it| &*it.home));
        let may_import = self.import.is_some()
            || !self.moved.is_empty()
            || self.plan.setup.iter().any(|it| it.contains("litefs"));
        let (release, start) = match kept {
            _ if !self.plan.deploys() => (None, Start::SetsUp(&script)),
            // A node refuses imports during a deploy.
            None if is_alone && may_import => {
                (Some(self.deploy_nothing()?), Start::SetsUp(&script))
            }
            None if is_alone => (Some(Release::new(false)), Start::Deploys(&script)),
            kept => (kept, Start::SetsUp(&script)),
        };
        self.launch(
            0,
            if is_alone { &all[..1] } else { &all },
            release.as_ref(),
            start,
        )?;
        for index in (1..self.nodes.len()).filter(|_| !is_alone) {
            self.launch(index, &all, release.as_ref(), Start::Waits)?;
        }
        self.release = release;
        self.wait_for("the setup", Duration::MAX, |_| {
            match fs::read_to_string(&done)?.trim() {
                "" => Ok(false),
                "0" => Ok(true),
                code => {
                    bail!("the import or the setup has failed with exit code {code}: see above")
                }
            }
        })?;
        moves::note_unfinished(&self.dir, &[]).context("note the end of the moves")?;
        self.after_setup(before)?;
        self.evidence.begin(&self.nodes);
        fs::write(self.nodes_dir().join(SPREAD), "").context("end the setup")?;
        let began = Instant::now();
        self.wait_for_first_program()?;
        fs::write(self.nodes_dir().join(STARTED), "").context("start the other programs")?;
        // The other copies start at once, and share the processors.
        let patience = (began.elapsed() * 2).max(HEAD_START / 3);
        self.start_stopped()?;
        self.until_formed()?;
        self.wait_for_other_programs(patience)?;
        // A kill would lose uploads until then. A finding names an obstacle that lasts.
        let until = Instant::now() + HEAD_START;
        self.wait_for("the files", Duration::MAX, |cluster| {
            let is_pending = || super::findings::are_files_pending(&cluster.nodes[0].client());
            Ok(is_new || Instant::now() > until || !is_pending())
        })?;
        let path = path_with_query("/v1/cluster/durability", "value", &self.plan.durability);
        let set =
            self.nodes[0].ask(async |client| client.post_json::<serde_json::Value>(&path).await);
        // A new cluster has it from its files.
        set.map(drop)
            .or_else(|error| if is_new { Ok(()) } else { Err(error) })
    }

    /// Gives a new cluster its release, and stops its node again.
    fn deploy_nothing(&mut self) -> anyhow::Result<Release> {
        let release = Release::new(false);
        self.launch(0, &self.peers()[..1], Some(&release), Start::Empty)?;
        self.wait_for("the first release", FORMING, |cluster| {
            Ok(cluster.nodes[0]
                .report()
                .is_some_and(|it| it.stage == Stage::Current))
        })?;
        self.stop_node(0);
        Ok(release)
    }

    /// Brings the copies up to date, and lists the first one if `--setup` may write there.
    pub(super) fn before_setup(&mut self) -> Option<Listing> {
        self.copies.as_mut()?.1 = Instant::now();
        self.pass_edits_on();
        let (copies, _) = self.copies.as_ref()?;
        self.plan.setup.is_some().then(|| copies.list_first())
    }

    /// Gives all copies the files that `--setup` has written.
    pub(super) fn after_setup(&self, before: Option<Listing>) -> anyhow::Result<()> {
        (self.copies.as_ref().zip(before))
            .map_or(Ok(()), |((copies, _), before)| copies.spread(&before))
    }

    /// Returns the script that imports and sets up, and then writes its exit code into `done`.
    fn setup_script(&self, done: &Path) -> anyhow::Result<String> {
        let litefs = std::env::current_exe().context("find this program")?;
        let (url, nodes) = (self.nodes[0].url().to_string(), self.nodes_dir());
        let mut steps = vec!["true".to_owned()];
        let (mount, program) = (self.nodes[0].process.mount(), &self.plan.program);
        let names = program.places.iter().map(|it| litefs_init::mount_name(it));
        for name in names.filter(|name| program.dirs.iter().all(|it| it.1 != *name)) {
            let dir = mount.join(name);
            steps.push(plan::line(["mkdir", "-p", &dir.to_string_lossy()]));
        }
        steps.extend(moves::steps(
            program,
            &self.moved,
            &litefs.to_string_lossy(),
            &url,
            mount,
        ));
        for (path, target) in program.inner_links() {
            let path = mount.join(path);
            let [dir, path] = [path.parent().unwrap_or(mount), &path].map(Path::to_string_lossy);
            steps.push(plan::line(["mkdir", "-p", &dir]));
            steps.push(plan::line(["ln", "-sf", "--", &target, &path]));
        }
        steps.extend(self.import.as_ref().map(|file| {
            let (litefs, file) = (litefs.to_string_lossy(), file.to_string_lossy());
            plan::line([
                &litefs,
                "import",
                "--url",
                &url,
                "--name",
                self.plan.db.as_str(),
                &file,
            ])
        }));
        steps.extend(
            self.plan
                .setup_line(self.nodes[0].site(&nodes, &self.project)),
        );
        let done = plan::quote(&done.to_string_lossy());
        let spread = plan::quote(&nodes.join(SPREAD).to_string_lossy());
        Ok(format!(
            "{}; code=$?; echo $code >{done}; [ $code = 0 ] || exit $code; \
             until [ -e {spread} ]; do sleep 0.05; done",
            steps.join(" && ")
        ))
    }

    fn wait_for_first_program(&mut self) -> anyhow::Result<()> {
        let (program, migrated) = (&self.plan.program, self.nodes_dir().join(MIGRATED));
        let patience = match program.has_several_entries() && !program.migrates() {
            true => LONG_HEAD_START,
            false => HEAD_START,
        };
        if program.migrates() {
            self.wait_for("the migration", Duration::MAX, |cluster| {
                cluster.check_first_program()?;
                Ok(migrated.exists())
            })?;
            self.evidence.begin(&self.nodes);
        }
        let (began, mut said, mut search) = (Instant::now(), None, Search::new());
        self.wait_for("the program", Duration::MAX, |cluster| {
            search.check(cluster)?;
            cluster.check_first_program()?;
            let hint = (began.elapsed() > HEAD_START && !search.has_candidate())
                .then(|| cluster.port_hint())
                .flatten();
            if hint.is_some() && hint != said {
                hint.iter().for_each(say);
                said = hint;
            }
            let is_deployed = cluster.release.is_none()
                || cluster.nodes[0]
                    .report()
                    .is_some_and(|it| it.stage != Stage::Deploying);
            let is_late = began.elapsed() > patience && !search.has_candidate();
            Ok(is_deployed && (cluster.port_hint().is_none() || is_late))
        })?;
        Ok(search.check(self)?)
    }

    /// Fails if the first node's program keeps failing. A voter outlives its program.
    fn check_first_program(&self) -> anyhow::Result<()> {
        if let Some(report) = self.nodes[0]
            .report()
            .filter(|it| it.stage == Stage::Failed)
        {
            let (name, last) = (&self.nodes[0].name, report.releases.records.last());
            bail!(
                "the start in {name} has failed: {}",
                last.map_or("see the output above", |it| &it.why)
            );
        }
        match self.nodes[0].overview().and_then(|view| view.illness) {
            Some(illness) if illness.cause == Cause::Program => bail!(illness.why),
            _ => Ok(()),
        }
    }

    /// Until its program listens, a replica leaves its requests to the primary, and shows no trap.
    pub(super) fn wait_for_other_programs(&mut self, patience: Duration) -> anyhow::Result<()> {
        if !self.plan.has_proxy() || self.plan.program.is_primary_only() {
            return Ok(());
        }
        let began = Instant::now();
        self.wait_for("the programs", Duration::MAX, |cluster| {
            let mut listening = cluster.nodes.iter().map(Node::has_listening_program);
            let first = listening.next();
            Ok(listening.all(|it| Some(it) == first) || began.elapsed() > patience)
        })
    }

    /// Says what to do if no copy of the program listens where its proxy expects it.
    pub(super) fn port_hint(&self) -> Option<String> {
        if !self.plan.has_proxy() || self.nodes.iter().any(Node::has_listening_program) {
            return None;
        }
        let mut asked = self.nodes[0].asked_ports().into_iter().map(|it| it.port);
        Some(
            match asked.rfind(|it| {
                Some(*it) != self.plan.program.fixed_port() && *it != self.nodes[0].ports.program
            }) {
                None => "The program is still starting: it has not opened a port yet.".to_owned(),
                Some(port) => format!(
                    "The program has opened port {port}, and not that of its region. If it serves HTTP \
                 there, run litefs dev with `--program-port {port}`, or let it read $PORT."
                ),
            },
        )
    }

    /// Waits while the cluster starts. A node that ends meanwhile is an error.
    fn wait_for(
        &mut self,
        what: &str,
        patience: Duration,
        mut is_so: impl FnMut(&Cluster) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        wait_until(what, patience, || {
            #[expect(clippy::disallowed_methods, reason = "polls a node")]
            std::thread::sleep(CALM_POLL);
            let ended = self.nodes.iter_mut().find_map(Node::take_end);
            let is_so = is_so(self)?;
            ended.map_or(Ok(is_so), |why| bail!(why))
        })
    }

    pub(super) fn until_formed(&mut self) -> anyhow::Result<()> {
        let what = format!(
            "the nodes to catch up; their logs are in {}/.nodes",
            self.dir.display()
        );
        self.wait_for(&what, FORMING, |cluster| {
            let views: Option<Vec<Overview>> = cluster.nodes.iter().map(Node::overview).collect();
            let (views, count) = (views.unwrap_or_default(), cluster.plan.candidate_count);
            let is_ready = |view: &Overview| view.process.is_ready;
            let leads_all = |view: &Overview| {
                view.is_primary
                    && !view.is_changing
                    && view.voters.len() >= count.min(3)
                    && view.voters.len() + view.learners.len() == count
                    && views
                        .iter()
                        .take(count)
                        .all(|other| other.accepted_epoch == view.accepted_epoch)
            };
            Ok(views.iter().all(is_ready) && views.iter().any(leads_all))
        })
    }

    fn peers(&self) -> Vec<Ports> {
        let candidates = &self.nodes[..self.plan.candidate_count];
        candidates.iter().map(|node| node.ports).collect()
    }

    /// Starts every node that does not run.
    pub(super) fn start_stopped(&mut self) -> anyhow::Result<()> {
        let release = self.release.clone();
        for index in 0..self.nodes.len() {
            if !self.nodes[index].process.is_started() {
                self.start_node(index, release.as_ref())?;
            }
        }
        Ok(())
    }

    pub(super) fn start_node(
        &mut self,
        index: usize,
        release: Option<&Release>,
    ) -> anyhow::Result<()> {
        self.launch(index, &self.peers(), release, Start::Usual)
    }

    pub(super) fn stop_node(&mut self, index: usize) {
        self.nodes[index].process.terminate();
        self.nodes[index].process.finish(Instant::now() + END);
    }

    /// Stops the nodes that a failed rehearsal has left with another release, and names them.
    pub(super) fn stop_other_releases(&mut self) -> Vec<String> {
        let (current, mut names) = (self.release.as_ref().map(|it| it.id.clone()), Vec::new());
        for index in 0..self.nodes.len() {
            if self.nodes[index]
                .report()
                .is_some_and(|it| it.release != current)
            {
                self.stop_node(index);
                names.push(self.nodes[index].name.clone());
            }
        }
        names
    }

    fn launch(
        &mut self,
        index: usize,
        peers: &[Ports],
        release: Option<&Release>,
        start: Start<'_>,
    ) -> anyhow::Result<()> {
        let node = &self.nodes[index];
        let (nodes, tmp) = (self.nodes_dir(), self.dir.join("tmp").join(&node.name));
        let (site, config) = (
            node.site(&nodes, &self.project),
            node.home.join("litefs.yml"),
        );
        fs::create_dir_all(&node.home)
            .and_then(|()| fs::write(&config, self.plan.config(site, peers, release, start)))
            .with_context(|| format!("write {}", config.display()))?;
        let (output, input) = io::pipe()?;
        let variables = self
            .plan
            .variables(site)
            .map(|(name, _, value)| (name, value));
        let litefs = std::env::current_exe().context("find this program")?;
        let mut command = NodeProcess::command(&litefs, &config);
        command
            .envs(self.plan.program.inherited(site))
            .envs(variables)
            .envs(self.plan.program.variables(site))
            .stdout(input.try_clone()?)
            .stderr(input);
        if self.has_copies() {
            fs::create_dir_all(&tmp).with_context(|| format!("make {}", tmp.display()))?;
            command.current_dir(&node.work);
            command
                .env("PWD", &node.work)
                .env("TMPDIR", tmp)
                .env(DEV_PROJECT, &self.project);
            homes::enter(&mut command, &self.dir.join("home").join(&node.name));
        }
        let (fifo, fixed) = (node.home.join("writes"), self.plan.program.fixed_port());
        if !fifo.exists() {
            rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, 0o600.into())
                .with_context(|| format!("make {}", fifo.display()))?;
        }
        calls::reset(&node.home)?;
        let ports = format!("{} {}", fixed.unwrap_or(0), node.ports.program);
        command.env(DEV_WRITES, fifo).env(calls::PORTS, ports);
        let covered = self.plan.program.covered.iter();
        let views = covered.map(|(path, name)| (moves::original(path), name.as_str()));
        let views = Vec::from_iter(views.chain([(node.process.mount().to_owned(), "")]));
        command.env(calls::VIEWS, serde_json::to_string(&views)?);
        command.args(["--probe-db", super::probes::DB]);
        // Python would hold its output back, because a pipe is no terminal.
        command.env("PYTHONUNBUFFERED", "1");
        command.arg("--log-file").arg(node.home.join("log"));
        command.arg(format!("--dial-from={}", relay::source_of(index)));
        // The kernel measures the round trip to a relay, so it takes each region for a near one.
        command.env("LITEFS_ALL_FAR", "1");
        let name = node.name.clone();
        std::thread::spawn(move || {
            for line in io::BufReader::new(output)
                .split(b'\n')
                .map_while(Result::ok)
            {
                say(format_args!("{name} | {}", String::from_utf8_lossy(&line)));
            }
        });
        self.nodes[index].process.start(&mut command)
    }

    /// Returns the node that takes writes in the newest epoch, among those that are not cut off.
    pub(super) fn primary(&self) -> Option<usize> {
        let is_only_voter = self.plan.candidate_count == 1;
        let is_reached =
            |index: &usize| is_only_voter || self.network.uplink(*index) != Uplink::Cut;
        let reached = (0..self.nodes.len()).filter(is_reached);
        let views = reached.filter_map(|index| Some((self.nodes[index].overview()?, index)));
        let primaries = views.filter(|(view, _)| view.is_primary);
        primaries
            .max_by_key(|(view, _)| view.epoch)
            .map(|(_, index)| index)
    }

    /// Reports the nodes that have ended by themselves. It is an error if that leaves none.
    pub(super) fn notice_ends(&mut self) -> anyhow::Result<()> {
        let ends = Vec::from_iter(self.nodes.iter_mut().filter_map(Node::take_end));
        ends.iter().for_each(say);
        let is_any_left = self.nodes.iter().any(|node| node.process.is_started());
        ensure!(
            ends.is_empty() || is_any_left || is_interrupted(),
            "all nodes have ended"
        );
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        say("Stopping.");
        let is_unmounted = self.stop_all();
        let dir = self.dir.display();
        if self.is_kept || !is_unmounted {
            return say(format_args!("Stopped. The data stays in {dir}."));
        }
        match fs::remove_dir_all(&self.dir) {
            Ok(()) => say(format_args!("Stopped, and removed {dir}.")),
            Err(error) => say(format_args!("Stopped. Cannot remove {dir}: {error}")),
        }
    }
}

impl Node {
    fn site<'a>(&'a self, nodes: &'a Path, project: &'a Path) -> Site<'a> {
        Site {
            index: self.index,
            ports: self.ports,
            mount: self.process.mount(),
            nodes,
            home: &self.home,
            project,
            work: &self.work,
        }
    }

    pub(super) fn has_listening_program(&self) -> bool {
        super::ports::connect(self.ports.program).is_some()
    }

    pub(super) fn asked_ports(&self) -> Vec<calls::Asked> {
        calls::asked_ports(&self.home)
    }

    /// Returns the paths below the mount that its programs have written.
    pub(super) fn written(&self) -> Vec<String> {
        calls::written(&self.home)
    }

    pub(super) fn url(&self) -> NodeUrl {
        NodeUrl::new("127.0.0.1", self.ports.api)
    }

    pub(super) fn client(&self) -> Client {
        Client::with_dialer(self.url(), &Dialer::Local)
    }

    pub(super) fn ask<T>(
        &self,
        ask: impl AsyncFnOnce(Client) -> Result<T, ClientError>,
    ) -> anyhow::Result<T> {
        let client = self.client();
        crate::block_on(async {
            let response = tokio::time::timeout(REQUEST, ask(client)).await;
            Ok(response.with_context(|| format!("ask {}", self.name))??)
        })
    }

    pub(super) fn report(&self) -> Option<Report> {
        let ask = || {
            self.ask(async |client| client.get_json("/v1/releases").await)
                .ok()
        };
        self.process.is_started().then(ask)?
    }

    fn overview(&self) -> Option<Overview> {
        let ask = || {
            self.ask(async |client| client.get_json("/v1/cluster").await)
                .ok()
        };
        self.process.is_started().then(ask)?
    }

    /// Says why the node has ended by itself, once.
    pub(super) fn take_end(&mut self) -> Option<String> {
        let (status, name) = (self.process.take_end()?, &self.name);
        let log = fs::read_to_string(self.home.join("log")).unwrap_or_default();
        let is_trouble = |line: &&str| line.contains(" ERROR ");
        let last = log
            .lines()
            .rev()
            .take(5)
            .find(is_trouble)
            .map(|line| format!("\n{line}"));
        Some(format!(
            "the node in {name} has ended ({status}), as a node does with its program: see the \
             output above{}",
            last.unwrap_or_default()
        ))
    }
}

/// Returns free ports for each region, and its relay.
fn choose_ports(
    first: u16,
    count: usize,
    avoided: &[u16],
) -> anyhow::Result<(Vec<Ports>, Vec<Relay>)> {
    // They stay bound until all are chosen.
    let mut taken = Vec::new();
    let mut take = |from: u16| {
        let ports = if first == 0 { 0..=0 } else { from..=u16::MAX };
        let mut ports = ports.filter(|port| !avoided.contains(port));
        let listener = ports.find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
        let listener = listener.with_context(|| format!("no port is free from {from} on"))?;
        taken.push(listener.try_clone()?);
        anyhow::Ok((listener.local_addr()?.port(), listener))
    };
    let mut choose = || {
        let (api, _) = take(crate::DEFAULT_PORT)?;
        let (relay, listener) = take(FIRST_RELAY_PORT)?;
        // An idle program of another cluster leaves its port free, but its relay does not.
        let beside_relay = relay.saturating_add(FIRST_PROGRAM_PORT - FIRST_RELAY_PORT);
        let (proxy, program) = (take(first)?.0, take(beside_relay)?.0);
        anyhow::Ok((
            Ports {
                api,
                relay,
                proxy,
                program,
            },
            (listener, api),
        ))
    };
    (0..count).map(|_| choose()).collect()
}
