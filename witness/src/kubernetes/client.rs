//! Creates the client for the API server.
//!
//! kube's own client always uses the process's default TLS provider. If there is none, it installs one or
//! panics. So in that case we assemble the client ourselves, around the provider that a feature selects.

use super::errors;
use crate::{Error, provider};
use base64ct::{Base64, Encoding as _};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_timeout::TimeoutConnector;
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt as _};
use kube::{Client, Config};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use secrecy::ExposeSecret as _;
use std::sync::Arc;
use tower::{BoxError, ServiceBuilder};

/// Creates a client. This blocks, because it reads files and may run a credential plugin.
pub(super) fn new(config: Config) -> Result<Client, Error> {
    let plugin = errors::plugin(&config);
    let describe = |error| errors::describe(&error, plugin.as_deref());

    if CryptoProvider::get_default().is_some() {
        return Client::try_from(config).map_err(describe);
    }

    if config.proxy_url.is_some() {
        return Err(Error::new(
            "the kubeconfig or HTTPS_PROXY names a proxy: remove it, list the server in NO_PROXY, or enable \
             kube's http-proxy feature and call rustls's CryptoProvider::install_default",
        ));
    }

    // A plugin that yields no token has returned a certificate, which kube keeps to itself.
    let auth = config.auth_layer().map_err(describe)?;
    if auth.is_none() && config.auth_info.exec.is_some() {
        return Err(Error::new(
            "the kubeconfig's credential plugin returned a client certificate: \
             call rustls's CryptoProvider::install_default to use it",
        ));
    }

    let mut https = HttpsConnectorBuilder::new()
        .with_tls_config(tls_config(&config)?)
        .https_or_http();
    if let Some(name) = &config.tls_server_name {
        let invalid = |_| Error::new(format_args!("tls-server-name must be a host name, got {name:?}"));
        let name = ServerName::try_from(name.clone()).map_err(invalid)?;
        https = https.with_server_name_resolver(FixedServerNameResolver::new(name));
    }

    let mut connector = TimeoutConnector::new(https.enable_http1().build());
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build::<_, Body>(connector);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(auth)
        .layer(config.extra_headers_layer().map_err(describe)?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace))
}

fn tls_config(config: &Config) -> Result<ClientConfig, Error> {
    let provider = provider::get()?;
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(Error::new)?;

    let builder = if config.accept_invalid_certs {
        let verifier = Arc::new(AnyCertificate(algorithms));
        builder.dangerous().with_custom_certificate_verifier(verifier)
    } else {
        builder.with_root_certificates(roots(config)?)
    };

    let user = &config.auth_info;
    let chain_data = user.client_certificate_data.as_deref();
    let key_data = user.client_key_data.as_ref().map(|key| key.expose_secret());
    let chain = read(
        "client-certificate",
        chain_data,
        user.client_certificate.as_deref(),
    )?;
    let key = read("client-key", key_data, user.client_key.as_deref())?;
    if chain.is_none() && key.is_none() {
        return Ok(builder.with_no_client_auth());
    }

    // Leave out the original errors, which could quote the key.
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(&chain.unwrap_or_default()).collect();
    if let Ok(chain) = chain
        && let Ok(key) = PrivateKeyDer::from_pem_slice(&key.unwrap_or_default())
        && let Ok(tls) = builder.with_client_auth_cert(chain, key)
    {
        return Ok(tls);
    }
    Err(Error::new(
        "the kubeconfig's client-certificate and client-key must be a certificate and its unencrypted key, \
         in PEM format",
    ))
}

/// Returns the cluster's certificate authorities, or else the system's.
fn roots(config: &Config) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    let Some(certificates) = &config.root_cert else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(roots);
    };

    for der in certificates {
        let invalid = |error| Error::new(format_args!("failed to load certificate-authority: {error}"));
        roots.add(CertificateDer::from_slice(der)).map_err(invalid)?;
    }
    Ok(roots)
}

/// Reads a kubeconfig field that is given either inline as base64, or as the path of a file.
fn read(field: &str, data: Option<&str>, path: Option<&str>) -> Result<Option<Vec<u8>>, Error> {
    match (data, path) {
        (Some(data), _) => Base64::decode_vec(data)
            .map(Some)
            .map_err(|_| Error::new(format_args!("the kubeconfig's {field}-data must be base64"))),
        (None, Some(path)) => std::fs::read(path)
            .map(Some)
            .map_err(|error| Error::new(format_args!("failed to read the kubeconfig's {field}: {error}"))),
        (None, None) => Ok(None),
    }
}

/// The verifier for `insecure-skip-tls-verify`.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _server: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, server, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, server, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
