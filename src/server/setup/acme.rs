//! The certificate authority of a new cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use skein_node::config::{Acme, Secret};

use crate::out::{self, Confirmed};
use crate::server::protocol::{ACME_ROOT, Request};
use crate::server::ssh::Helper;
use crate::{text, up};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

#[derive(Debug, Args)]
pub(super) struct AcmeArgs {
    /// The ACME directory of the CA from which apps get certificates
    #[arg(long, value_name = "URL", default_value = LETS_ENCRYPT, value_parser = up::directory)]
    acme_directory: String,
    /// An address to which the CA may send mail
    #[arg(long, value_name = "EMAIL")]
    acme_contact: Vec<String>,
    /// Key id of the external account, if the CA requires one
    #[arg(long, value_name = "ID", requires = "acme_eab_hmac_key")]
    acme_eab_kid: Option<String>,
    /// HMAC key of the external account, in base64url
    #[arg(long, value_name = "KEY", requires = "acme_eab_kid")]
    acme_eab_hmac_key: Option<String>,
    /// A PEM file on this host with the root certificate of that directory's server
    #[arg(long, value_name = "FILE")]
    acme_root: Option<PathBuf>,
    /// The name server that looks up host names for certificates; may be repeated [default: those of each server]
    #[arg(long, value_name = "ADDRESS")]
    acme_resolver: Vec<SocketAddr>,
    /// Orders no certificates
    #[arg(long, conflicts_with_all = ["acme_directory", "acme_contact", "acme_eab_kid", "acme_root"])]
    no_acme: bool,
}

impl AcmeArgs {
    pub(super) fn root(&self) -> anyhow::Result<Option<String>> {
        let read = |file: &PathBuf| text::decode(&std::fs::read(file)?);
        self.acme_root
            .as_ref()
            .map(|file| read(file).with_context(|| format!("read {}", file.display())))
            .transpose()
    }

    /// The table `acme` of `node.toml`.
    pub(super) fn table(&self) -> anyhow::Result<toml::Value> {
        Ok(toml::Value::try_from(Acme {
            directory: (!self.no_acme).then(|| self.acme_directory.clone()),
            contact: self
                .acme_contact
                .iter()
                .map(|mail| format!("mailto:{}", mail.trim_start_matches("mailto:")))
                .collect(),
            eab_kid: self.acme_eab_kid.clone(),
            eab_hmac_key: self.acme_eab_hmac_key.clone().map(Secret),
            root: self.acme_root.as_ref().map(|_| ACME_ROOT.into()),
            resolvers: self.acme_resolver.clone(),
            app_certificates: !self.no_acme,
        })?)
    }

    /// Has the server ask the CA for its terms, and names them. Returns whether the user goes on.
    pub(super) async fn agree_to_terms(
        &self,
        helper: &mut Helper,
        root: Option<String>,
        confirmed: Confirmed,
    ) -> anyhow::Result<bool> {
        if self.no_acme {
            return Ok(true);
        }
        let directory = &self.acme_directory;
        let terms: Option<String> =
            helper.ask(&Request::Terms { directory: directory.clone(), root }).await?;
        out::note(&format!(
            "apps get certificates from {directory}, under its terms: {}",
            terms.as_deref().unwrap_or("it names none")
        ));
        confirmed.confirm("The cluster agrees to these terms in your name.")
    }
}
