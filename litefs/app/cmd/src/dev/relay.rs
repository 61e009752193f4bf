//! The network between the regions: relays on loopback that delay bytes, or hold them.
//!
//! Each node advertises its relay, and dials from an address of its own in 127.0.0.0/8. So a relay
//! knows both ends of a connection. A cut holds the bytes until it ends, as TCP's retransmissions
//! would. Nothing is lost, and the bandwidth is not limited.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_types::Region;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

/// What a slow region adds to each round trip.
pub(super) const SLOWDOWN: Duration = Duration::from_millis(300);
/// A direction of a connection holds 4 MiB at most, as a large window of TCP does.
const CHUNK_LEN: usize = 16 << 10;
const CHUNKS_IN_FLIGHT: usize = 256;

/// The state of one region's links to the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Uplink {
    #[default]
    Healthy,
    Slow,
    Cut,
}

/// Returns the address from which the node with this index dials.
pub(super) fn source_of(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, u8::try_from(index + 1).unwrap_or(u8::MAX))
}

/// Sleeps on a thread. `tokio::time::sleep` has a granularity of a millisecond, and would add about
/// that much to each way.
async fn sleep_until(due: Instant) -> std::io::Result<()> {
    if Instant::now() < due {
        #[expect(clippy::disallowed_methods, reason = "imitates distance")]
        let rest = move || std::thread::sleep(due.saturating_duration_since(Instant::now()));
        tokio::task::spawn_blocking(rest).await?;
    }
    Ok(())
}

/// The socket that a node advertises, and the port of its API.
pub(super) type Relay = (TcpListener, u16);

pub(super) struct Network {
    regions: Vec<Region>,
    uplinks: watch::Sender<Vec<Uplink>>,
}

impl Network {
    /// Runs the relays on a thread that runs until the process ends.
    pub(super) fn start(regions: &[Region], relays: Vec<Relay>) -> std::io::Result<Arc<Network>> {
        let network = Arc::new(Network {
            regions: regions.to_vec(),
            uplinks: watch::Sender::new(vec![Uplink::default(); regions.len()]),
        });
        let runtime = crate::runtime()?;
        for (to, (listener, port)) in relays.into_iter().enumerate() {
            let _inside = runtime.enter();
            listener.set_nonblocking(true)?;
            runtime.spawn(litefs_net::relay_local(
                listener.local_addr()?,
                (Ipv4Addr::LOCALHOST, port).into(),
            ));
            let listener = tokio::net::TcpListener::from_std(listener)?;
            runtime.spawn(network.clone().accept(listener, to, port));
        }
        let thread = std::thread::Builder::new().name("relay".into());
        thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(network)
    }

    pub(super) fn uplink(&self, index: usize) -> Uplink {
        self.uplinks.borrow()[index]
    }

    pub(super) fn set_uplink(&self, index: usize, uplink: Uplink) {
        self.uplinks.send_modify(|uplinks| uplinks[index] = uplink);
    }

    async fn accept(self: Arc<Self>, listener: tokio::net::TcpListener, to: usize, port: u16) {
        loop {
            let Ok((client, address)) = listener.accept().await else {
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let is_sender = |index: &usize| IpAddr::from(source_of(*index)) == address.ip();
            // A command is in the region of the node that it asks.
            let from = (0..self.regions.len()).find(is_sender).unwrap_or(to);
            tokio::spawn(self.clone().relay(client, [from, to], port));
        }
    }

    async fn relay(self: Arc<Self>, mut client: TcpStream, ends: [usize; 2], port: u16) {
        // The handshake of TCP takes a round trip, and so does a refusal.
        #[expect(clippy::disallowed_methods, reason = "imitates distance")]
        sleep(self.delay(ends) * 2).await;
        self.until_connected(ends).await;
        let Ok(mut server) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else {
            return;
        };
        // Only the delay would be less exact.
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        // An error of one direction ends the connection, which is all that the nodes need to know.
        let _ = tokio::try_join!(
            self.carry(from_client, to_server, ends),
            self.carry(from_server, to_client, ends)
        );
    }

    /// Carries one direction of a connection. Its end takes as long to arrive as its bytes.
    async fn carry(
        &self,
        mut reader: ReadHalf<'_>,
        mut writer: WriteHalf<'_>,
        ends: [usize; 2],
    ) -> std::io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let take = async move {
            let mut buffer = vec![0; CHUNK_LEN];
            loop {
                let len = reader.read(&mut buffer).await.unwrap_or(0);
                let chunk = (Instant::now() + self.delay(ends), buffer[..len].to_vec());
                if sender.send(chunk).await.is_err() || len == 0 {
                    return Ok(());
                }
            }
        };
        let deliver = async {
            while let Some((due, bytes)) = in_flight.recv().await {
                sleep_until(due).await?;
                self.until_connected(ends).await;
                writer.write_all(&bytes).await?;
            }
            writer.shutdown().await
        };
        tokio::try_join!(take, deliver).map(drop)
    }

    fn delay(&self, [a, b]: [usize; 2]) -> Duration {
        let is_slow = [a, b].iter().any(|end| self.uplink(*end) == Uplink::Slow);
        match a == b {
            true => Duration::ZERO,
            false => (self.regions[a].round_trip(self.regions[b]) + SLOWDOWN * is_slow.into()) / 2,
        }
    }

    async fn until_connected(&self, [a, b]: [usize; 2]) {
        let is_open =
            |uplinks: &Vec<Uplink>| a == b || ![uplinks[a], uplinks[b]].contains(&Uplink::Cut);
        // The sender lives as long as this network.
        let _ = self.uplinks.subscribe().wait_for(is_open).await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::SocketAddr;

    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    fn bytes_take_the_round_trip_of_their_regions_and_wait_out_a_cut() {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (relay, node) = (listen(), listen());
        let (address, port) = (
            relay.local_addr().unwrap(),
            node.local_addr().unwrap().port(),
        );
        let regions = ["fra", "iad"].map(|name| name.parse().unwrap());
        let network = Network::start(&regions, vec![(relay, port)]).unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = node.accept().unwrap();
            std::io::copy(&mut stream.try_clone().unwrap(), &mut stream)
        });
        let mut client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        client
            .bind(&SocketAddr::from((source_of(1), 0)).into())
            .unwrap();
        client.connect(&address.into()).unwrap();
        let mut echo = || {
            let began = Instant::now();
            client.write_all(b"x").unwrap();
            client.read_exact(&mut [0]).unwrap();
            began.elapsed().as_millis()
        };
        assert!(echo() >= 2 * 95);
        assert!(echo() >= 95);
        network.set_uplink(1, Uplink::Slow);
        assert!(echo() >= 395);

        network.set_uplink(0, Uplink::Cut);
        client.write_all(b"y").unwrap();
        client
            .set_read_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        assert!(client.read(&mut [0]).is_err());
        network.set_uplink(0, Uplink::Healthy);
        client.set_read_timeout(None).unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).unwrap();
        assert_eq!(rest, b"y");
    }
}
