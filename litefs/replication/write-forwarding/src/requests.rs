//! Has a request of the proxy take turns with loans on the primary (INV-LOAN-4).

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Instant;

use hyper::Method;

use crate::{Borrower, Lender};
use litefs_base::wait::Wait;
use litefs_protocol::loans::requests::Ticket;

/// A request that may write. New loans wait until it is dropped.
pub struct Prepared {
    lender: Arc<Lender>,
    ticket: Ticket,
}

impl Drop for Prepared {
    fn drop(&mut self) {
        self.lender.state.lock().request_ends(self.ticket);
        self.lender.queue_moved.notify();
    }
}

impl Borrower {
    /// Waits until the program's databases are back on the primary. `target` is the request's path
    /// with its query.
    pub fn prepare(&self, method: &Method, target: &str) -> impl Future<Output = Prepared> + use<> {
        let (lender, page) = (self.lender.clone(), page(method, target));
        let ticket = lender.state.lock().request_arrives(page);
        let prepared = Prepared { lender, ticket };
        async move {
            let Lender {
                state,
                loans_changed,
                ..
            } = &*prepared.lender;
            let has_begun = || state.lock().try_begin_request(ticket, Instant::now());
            // `Lending` has the deadline: an overdue loan holds no request.
            let _ = Wait::on([loans_changed]).until(has_begun).await;
            prepared
        }
    }
}

/// Returns a number that the long polls of all clients share. It leaves out ids and values.
fn page(method: &Method, target: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    method.hash(&mut hasher);
    (target.split(['/', '?', '&']))
        .filter_map(|part| part.split('=').next())
        .filter(|name| !name.contains(|c: char| c.is_ascii_digit()))
        .for_each(|name| name.hash(&mut hasher));
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_polls_of_two_clients_are_one_page_and_their_messages_another() {
        let poll = page(&Method::GET, "/bus/3f/poll?sid=a");
        assert_eq!(poll, page(&Method::GET, "/bus/c7/poll?sid=b"));
        assert_ne!(poll, page(&Method::POST, "/bus/3f/poll?sid=a"));
        assert_ne!(poll, page(&Method::GET, "/bus/3f/send?sid=a"));
    }
}
