//! The proxy's own thread.

use std::sync::LazyLock;

use tokio::runtime::Handle;

/// Serves the clients. tokio runs ready tasks in turn, so in the node's runtime Raft's heartbeats
/// would wait behind all requests. It has one thread, because two would wake each other for each
/// request.
pub(super) static RUNTIME: LazyLock<std::io::Result<Handle>> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.thread_name("proxy-capture").enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("proxy".into());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
});

/// Returns it for the idle clients of other nodes too. One message may wake thousands of them.
pub(super) fn handle() -> Handle {
    RUNTIME
        .as_ref()
        .map_or_else(|_| Handle::current(), Handle::clone)
}
