//! The certificate authority that every node derives from a secret.
//!
//! Its Ed25519 key is HKDF-Extract (RFC 5869) of the secret, with SHA-256 and [`SALT`]. Nodes of
//! all versions must derive the same key and the same name: a test pins both.

use data_encoding::{BASE64, HEXLOWER};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ED25519,
};
use ring::hmac;
use rustls::pki_types::CertificateDer;

use super::SecurityError;

const SALT: &[u8] = b"litefs authority 1";
/// What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, 10.3).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Signs the certificates of nodes.
pub struct Authority {
    /// The beginning of its public key, in hex; no secret.
    pub name: String,
    pub(super) certificate: CertificateDer<'static>,
    pub(super) issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(super) fn of(secret: &str) -> Result<Authority, SecurityError> {
        let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SALT), secret.as_bytes());
        let pkcs8 = [PKCS8_PREFIX, seed.as_ref()].concat();
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8.into(), &PKCS_ED25519)?;
        let name = HEXLOWER.encode(&key.public_key_raw()[..8]);
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("litefs authority {name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Authority {
            name,
            certificate: params.self_signed(&key)?.into(),
            issuer: Issuer::new(params, key),
        })
    }

    /// Returns its certificate, by which clients recognise the nodes.
    #[must_use]
    pub fn to_pem(&self) -> String {
        let lines: Vec<String> = self
            .certificate
            .chunks(48)
            .map(|part| BASE64.encode(part))
            .collect();
        format!(
            "# litefs authority {}\n-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            self.name,
            lines.join("\n")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name was computed with `openssl dgst -hmac` and `openssl pkey`.
    #[test]
    fn a_secret_gives_the_same_authority_in_every_version() {
        let authority = Authority::of("0123456789abcdef0123456789abcdef").unwrap();
        let anchor = webpki::anchor_from_trusted_cert(&authority.certificate).unwrap();
        let subject = b"1*0(\x06\x03U\x04\x03\x0c!litefs authority a183c8e4c5e45520";
        assert_eq!(anchor.subject.as_ref(), subject);
    }
}
