//! TLS that interprets `sslmode` as `psql` does (PostgreSQL manual, "SSL Support").
//!
//! rustls verifies certificates by the Web PKI's rules. The manual's recipes produce certificates that those
//! rules reject: servers that are their own authority, X.509 version 1 certificates, and names that appear
//! only in the common name.

#[cfg(all(test, any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
mod tests;

use super::url::{Host, Roots, SslMode, Url};
use crate::{Error, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::path::Path;
use std::sync::Arc;
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::der::oid::db::{rfc4519::CN, rfc5280};
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, SubjectAltName};
use x509_cert::{Certificate, Version};

/// Returns whether a connection to this host can end up encrypted.
pub(super) fn may_be_used(url: &Url, host: &Host) -> bool {
    url.ssl_mode != SslMode::Disable && !host.is_socket()
}

/// Builds a connector from the certificates and the key that the URL names, or returns `None` if the
/// connection is never encrypted. This blocks.
pub(super) fn connector(url: &Url, host: &Host) -> Result<Option<MakeRustlsConnect>, Error> {
    if !may_be_used(url, host) {
        return Ok(None);
    }

    let provider = provider::get()?;
    let verifier = Verifier {
        roots: read_roots(url)?,
        checks_name: url.ssl_mode == SslMode::VerifyFull,
        algorithms: provider.signature_verification_algorithms,
    };

    // `psql` would consult this list, so ignoring it would be less safe than the user expects.
    if verifier.roots.is_some()
        && let Some(path) = &url.revoked
        && path.exists()
    {
        let path = path.display();
        return Err(Error::new(format_args!(
            "{path}: lists of revoked certificates are not supported"
        )));
    }

    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(Error::new)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));

    // Like `psql`, go on without a client certificate if its file does not exist.
    let mut config = if let Some(path) = &url.ssl_cert
        && path.exists()
    {
        let chain = read_certificates("sslcert", path)?;
        let key = read_key(url, &provider)?;
        builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
    } else {
        builder.with_no_client_auth()
    };
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(Some(MakeRustlsConnect::new(config)))
}

/// Reads the private key for the client certificate.
fn read_key(url: &Url, provider: &crypto::CryptoProvider) -> Result<Arc<dyn SigningKey>, Error> {
    let path = url.ssl_key.as_deref().unwrap_or(Path::new(""));
    if let Ok(der) = PrivateKeyDer::from_pem_file(path)
        && let Ok(key) = provider.key_provider.load_private_key(der)
    {
        return Ok(key);
    }

    // Leave out the original error, which could quote the key.
    let path = path.display();
    Err(Error::new(format_args!(
        "sslkey {path}: must be a readable PEM file with a key that is not encrypted"
    )))
}

/// Returns the trusted certificates, or `None` if the server's certificate is not to be verified.
fn read_roots(url: &Url) -> Result<Option<Vec<CertificateDer<'static>>>, Error> {
    let system = || Ok(Some(rustls_native_certs::load_native_certs().certs));
    match (&url.roots, url.ssl_mode) {
        (Roots::System, _) => system(),
        (Roots::Named(path) | Roots::Default(Some(path)), _) if path.exists() => {
            read_certificates("sslrootcert", path).map(Some)
        }
        (Roots::Named(path), SslMode::VerifyCa | SslMode::VerifyFull) => {
            read_certificates("sslrootcert", path).map(Some)
        }
        (Roots::Default(_), SslMode::VerifyFull) => system(),
        // Anybody can get a certificate for some name from the system's authorities.
        (Roots::Default(_), SslMode::VerifyCa) => Err(Error::new("sslmode=verify-ca needs sslrootcert=PATH")),
        _ => Ok(None),
    }
}

fn read_certificates(parameter: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let failed =
        |error: &dyn std::fmt::Display| Error::new(format_args!("{parameter} {}: {error}", path.display()));
    let text = std::fs::read(path).map_err(|error| failed(&error))?;
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(failed(&"must have certificates in the format PEM")),
    }
}

#[derive(Debug)]
struct Verifier {
    roots: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse(der: &[u8]) -> Result<Certificate, rustls::Error> {
    Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding.into())
}

/// Parses the certificate if it is X.509 version 1, which rustls cannot read.
fn parse_v1(der: &[u8]) -> Option<Certificate> {
    parse(der)
        .ok()
        .filter(|certificate| certificate.tbs_certificate.version == Version::V1)
}

/// Returns whether a trusted certificate is an authority, as opposed to the certificate of a single server.
fn may_sign(certificate: &Certificate) -> bool {
    let fields = &certificate.tbs_certificate;
    if fields.version == Version::V1 {
        // Version 1 has no extensions that could mark an authority.
        return fields.subject == fields.issuer;
    }

    let Ok(usage) = fields.get::<KeyUsage>() else {
        return false;
    };
    if usage.is_some_and(|(_, usage)| !usage.key_cert_sign()) {
        return false;
    }

    match fields.get::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        // `psql` also accepts a root that is marked only by its key usage.
        Ok(None) => usage.is_some(),
        Err(_) => false,
    }
}

fn verify_validity(certificate: &Certificate, now: UnixTime) -> Result<(), rustls::Error> {
    let validity = certificate.tbs_certificate.validity;
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

/// Returns whether an authority has name constraints.
fn limits_names(der: &[u8]) -> bool {
    let Ok(certificate) = parse(der) else {
        return false;
    };
    let Some(extensions) = certificate.tbs_certificate.extensions else {
        return false;
    };
    extensions
        .iter()
        .any(|extension| extension.extn_id == rfc5280::ID_CE_NAME_CONSTRAINTS)
}

fn public_key(certificate: &Certificate) -> SubjectPublicKeyInfoDer<'static> {
    let key = &certificate.tbs_certificate.subject_public_key_info;
    key.to_der().unwrap_or_default().into()
}

fn has_signed(
    signer: &Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = public_key(signer);
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(&key) else {
        return false;
    };

    algorithms
        .iter()
        .any(|&algorithm| key.verify_signature(algorithm, message, signature).is_ok())
}

/// Returns whether a name in a certificate matches a host. `*` stands for the first label.
fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, host_domain))) => domain.eq_ignore_ascii_case(host_domain),
        _ => name.eq_ignore_ascii_case(host),
    }
}

impl Verifier {
    fn verify_issuer(
        &self,
        roots: &[CertificateDer<'_>],
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if roots.contains(server) {
            return verify_validity(&parse(server)?, now);
        }

        // rustls checks neither a root's validity period nor whether it may sign.
        let mut current = Vec::new();
        let mut unusable = Vec::new();
        for root in roots {
            let validity = match parse(root) {
                Ok(authority) if may_sign(&authority) => verify_validity(&authority, now),
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            match validity {
                Ok(()) => current.push(root.clone()),
                Err(error) => unusable.push((root.clone(), error)),
            }
        }

        let unknown_issuer = Err(CertificateError::UnknownIssuer.into());
        let result = self.verify_chain(&current, server, intermediates, now);
        if result == unknown_issuer {
            // "Unknown issuer" would mislead an operator whose root has expired or cannot be parsed.
            for (root, error) in unusable {
                if self.verify_chain(&[root], server, intermediates, now) != unknown_issuer {
                    return Err(error);
                }
            }
        }
        result
    }

    /// Verifies that the server's certificate leads to one of these authorities.
    fn verify_chain(
        &self,
        authorities: &[CertificateDer<'_>],
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if let Some(certificate) = parse_v1(server) {
            if !self.is_signed_by_root(authorities, &certificate) {
                return Err(CertificateError::UnknownIssuer.into());
            }
            return verify_validity(&certificate, now);
        }

        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(authorities.iter().cloned());
        let server = ParsedCertificate::try_from(server)?;
        verify_server_cert_signed_by_trust_anchor(&server, &store, intermediates, now, self.algorithms.all)
    }

    /// Returns whether one of the roots signed this certificate directly.
    fn is_signed_by_root(&self, roots: &[CertificateDer<'_>], certificate: &Certificate) -> bool {
        let Ok(signed) = certificate.tbs_certificate.to_der() else {
            return false;
        };

        roots.iter().filter_map(|root| parse(root).ok()).any(|root| {
            root.tbs_certificate.subject == certificate.tbs_certificate.issuer
                && has_signed(
                    &root,
                    self.algorithms.all,
                    &signed,
                    certificate.signature.raw_bytes(),
                )
        })
    }
}

/// Checks that the certificate is valid for the host.
///
/// If it has no alternative name of the host's kind, the common name counts instead. That does not apply if
/// an authority `has_limits`, because rustls enforces name constraints only on alternative names.
fn verify_name(
    server: &CertificateDer<'_>,
    host: &ServerName<'_>,
    has_limits: bool,
) -> Result<(), rustls::Error> {
    if !has_limits
        && let Ok(certificate) = parse(server)
        && lacks_alt_name(&certificate, host)
    {
        return verify_common_name(&certificate, host);
    }

    verify_server_name(&ParsedCertificate::try_from(server)?, host)
}

/// Returns whether the certificate is known to have no alternative name of the host's kind.
fn lacks_alt_name(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let is_of_kind = |name: &GeneralName| match host {
        ServerName::IpAddress(_) => matches!(name, GeneralName::IpAddress(_)),
        _ => matches!(name, GeneralName::DnsName(_)),
    };

    match certificate.tbs_certificate.get::<SubjectAltName>() {
        Ok(Some((_, names))) => !names.0.iter().any(is_of_kind),
        Ok(None) => true,
        Err(_) => false,
    }
}

fn verify_common_name(certificate: &Certificate, host: &ServerName<'_>) -> Result<(), rustls::Error> {
    let common_name = certificate
        .tbs_certificate
        .subject
        .0
        .iter()
        .flat_map(|part| part.0.iter())
        .find(|attribute| attribute.oid == CN);

    match common_name.map(|name| str::from_utf8(name.value.value())) {
        Some(Ok(name)) if matches_host(name, &host.to_str()) => Ok(()),
        _ => Err(CertificateError::NotValidForName.into()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            self.verify_issuer(roots, server, intermediates, now)?;
        }

        if self.checks_name {
            let mut authorities = self.roots.iter().flatten().chain(intermediates);
            verify_name(server, host, authorities.any(|authority| limits_names(authority)))?;
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(certificate) = parse_v1(server) else {
            return crypto::verify_tls12_signature(message, server, signed, &self.algorithms);
        };

        // rustls cannot parse this certificate, so check the signature against its raw public key.
        let mut schemes = self.algorithms.mapping.iter();
        match schemes.find(|(scheme, _)| *scheme == signed.scheme) {
            Some((_, algorithms)) if has_signed(&certificate, algorithms, message, signed.signature()) => {
                Ok(HandshakeSignatureValid::assertion())
            }
            _ => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match parse_v1(server).as_ref().map(public_key) {
            Some(key) => crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms),
            None => crypto::verify_tls13_signature(message, server, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
