//! The `litefs` program: dispatches to one file per subcommand.

fn main() {
    if let Some(commit) = litefs_commit_id::commit_id!() {
        litefs_base::version::set_commit(commit);
    }
    std::process::exit(litefs_cmd::main(std::env::args_os(), litefs_node::run));
}
