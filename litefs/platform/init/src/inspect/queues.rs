//! Stops a plan in which a project has a job queue, and nothing runs it.

use super::Program;
use crate::plan::Reasons;
use crate::read::Inputs;

/// A dependency, the signs in a start or a variable that it runs, and its usual command.
const QUEUES: [(&str, &str, &str); 11] = [
    ("solid_queue", "solid_queue bin/jobs", "bin/jobs"),
    ("sidekiq", "sidekiq", "bundle exec sidekiq"),
    ("good_job", "good_job", "bundle exec good_job start"),
    ("resque", "resque", "env QUEUE=* bin/rails resque:work"),
    (
        "delayed_job_active_record",
        "delayed_job jobs:work",
        "bin/rails jobs:work",
    ),
    ("celery", "celery", "celery -A PROJECT worker"),
    ("huey", "huey", "huey_consumer PROJECT.huey"),
    ("dramatiq", "dramatiq", "dramatiq PROJECT"),
    ("django-q2", "qcluster", "python3 manage.py qcluster"),
    ("django-rq", "rqworker", "python3 manage.py rqworker"),
    (
        "laravel/framework",
        "queue:work queue:listen horizon",
        "php artisan queue:work",
    ),
];

pub(super) fn check(inputs: &Inputs<'_>, program: &Program, reasons: &mut Reasons) {
    if reasons.lines.iter().any(|line| line.topic == "worker") {
        return;
    }
    let mut signs = program.command.join(" ");
    let switches = [crate::read::kamal::JOBS_IN_PUMA, "GOOD_JOB_EXECUTION_MODE"];
    signs.extend(
        switches
            .into_iter()
            .filter(|it| inputs.variable(it).is_some()),
    );
    // `rails new` makes this line depend on a variable.
    let puma = inputs.project.text("config/puma.rb").unwrap_or_default();
    signs.extend(
        puma.lines()
            .filter(|it| it.starts_with("plugin") && !it.contains("ENV")),
    );
    signs.extend(inputs.daemons().into_iter().map(|it| it.value));
    if super::workers::runner(&program.command).is_some() {
        signs.extend(inputs.project.text("Procfile"));
    }
    let signs = signs.to_lowercase();
    // Every project of Laravel has a queue, and few have jobs.
    let is_synchronous = inputs
        .variable("QUEUE_CONNECTION")
        .is_some_and(|it| it.value == "sync");
    let has_jobs =
        |name| name != "laravel/framework" || inputs.project.has("app/Jobs") && !is_synchronous;
    for (name, words, command) in QUEUES {
        if inputs.framework.uses(name)
            && has_jobs(name)
            && !words.split(' ').any(|it| signs.contains(it))
        {
            let remedy = format!(
                "give `--worker 'jobs: {command}'`, or `--worker none` if your start runs it"
            );
            let problem = format!("{name} has a job queue, and no command names it");
            return reasons.lack("worker", format!("{problem}: {remedy}"));
        }
    }
}
