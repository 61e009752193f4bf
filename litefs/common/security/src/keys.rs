//! A node's certificate, and the settings of TLS that go with it. Its key is never on a disk.

use std::sync::Arc;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, PKCS_ED25519};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};

use super::{Authority, Secrets, SecurityError};

/// Every node's certificate has this name: a node is reached at addresses that it does not know.
const SERVER_NAME: &str = "litefs";
/// Follows the node's id in another name of its certificate.
pub(super) const NODE_SUFFIX: &str = ".node.litefs";

/// What a node's certificate says.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The node's id.
    pub node_id: u64,
    /// Its host names and addresses, for clients such as curl.
    pub hosts: Vec<String>,
}

/// The settings of TLS 1.3 for both directions.
pub struct Keys {
    /// For connections to this node. A client without a certificate is let in, to show a token.
    pub server: Arc<ServerConfig>,
    /// For connections to other nodes.
    pub client: Arc<ClientConfig>,
    /// Names of the trusted authorities. The first has signed this node's certificate.
    pub(super) names: Vec<String>,
    /// Their subjects, as certificates name their issuer.
    pub(super) subjects: Vec<Vec<u8>>,
}

impl Keys {
    /// Makes a new key and its certificate.
    ///
    /// # Errors
    /// A certificate cannot be made.
    pub fn new(secrets: &Secrets, identity: &Identity) -> Result<Keys, SecurityError> {
        let authorities = secrets.authorities()?;
        let (certificate, key) = issue(&authorities[0], identity)?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.certificate.clone())?;
        }
        let (roots, provider) = (Arc::new(roots), provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|_| SecurityError::NoAuthority)?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.clone()], key.clone_key())?;
        let mut client = client_of(roots.clone())?.with_client_auth_cert(vec![certificate], key)?;
        // A resumed session would skip the check of the certificates.
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        Ok(Keys {
            server: Arc::new(server),
            client: Arc::new(client),
            names: authorities
                .into_iter()
                .map(|authority| authority.name)
                .collect(),
            subjects: roots
                .roots
                .iter()
                .map(|root| root.subject.to_vec())
                .collect(),
        })
    }
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; docs/internals/adr/0006 says why it is used"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn issue(
    authority: &Authority,
    identity: &Identity,
) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), SecurityError> {
    let node = format!("{:016x}{NODE_SUFFIX}", identity.node_id);
    let mut names = vec![node.clone(), SERVER_NAME.to_owned()];
    // `lease.hostname` may be any text.
    let is_name = |host: &&String| ServerName::try_from(host.as_str()).is_ok();
    let hosts = identity.hosts.iter().filter(is_name);
    names.extend(hosts.map(|host| host.trim_end_matches('.').to_owned()));
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, node);
    // The certificate never expires (RFC 5280, 4.1.2.5), so a wrong clock cuts no node off. Its key
    // is only in memory, beside the secret, and is worthless once that secret is withdrawn.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31) + std::time::Duration::from_secs(86_399);
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let certificate = params.signed_by(&key, &authority.issuer)?;
    Ok((
        certificate.into(),
        PrivateKeyDer::Pkcs8(key.serialize_der().into()),
    ))
}

fn client_of(
    roots: Arc<RootCertStore>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, SecurityError> {
    let builder = ClientConfig::builder_with_provider(provider());
    Ok(builder
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots))
}

/// Returns the settings of a client that has no certificate and trusts the authorities in `pem`.
///
/// # Errors
/// The text has no certificate.
pub fn trusting(pem: &str) -> Result<Arc<ClientConfig>, SecurityError> {
    let mut roots = RootCertStore::empty();
    let pem = pem.as_bytes();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
    if roots.is_empty() {
        return Err(SecurityError::NoAuthority);
    }
    Ok(Arc::new(client_of(Arc::new(roots))?.with_no_client_auth()))
}

/// Returns the name that a node's certificate must have.
#[must_use]
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant is a DNS name")
}
