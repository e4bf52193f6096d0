//! Finds the login for a registry where Docker and Podman keep it.

use std::path::{Path, PathBuf};

use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use skein_api_types::images::PullImage;
use skein_images::{CLUSTER_REGISTRY, DOCKER_HUB};

use crate::{out, text};

/// The key under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The request to pull an image, with the login for its registry if there is one.
pub(super) fn request(image: String, registry: &str) -> PullImage {
    // The user's login for the platform itself is of no use to the cluster.
    let files = files().into_iter().filter(|_| registry != CLUSTER_REGISTRY);
    let mut logins = files.filter_map(|file| {
        let warn =
            |error| out::note(&format!("warning: the logins of {} are left out: {error:#}", file.display()));
        login(&file, registry).map_err(warn).ok()?
    });
    match logins.next() {
        Some(DockerCredential::UsernamePassword(name, secret)) => {
            PullImage { image, username: Some(name), secret: Some(secret) }
        }
        Some(DockerCredential::IdentityToken(token)) => {
            PullImage { image, username: None, secret: Some(token) }
        }
        None => PullImage { image, ..PullImage::default() },
    }
}

fn files() -> Vec<PathBuf> {
    let path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let docker = path("DOCKER_CONFIG").or_else(|| Some(path("HOME")?.join(".docker")));
    let podman = path("XDG_RUNTIME_DIR").map(|directory| directory.join("containers/auth.json"));
    [path("REGISTRY_AUTH_FILE"), docker.map(|directory| directory.join("config.json")), podman]
        .into_iter()
        .flatten()
        .collect()
}

/// Runs the credential helper, if the file names one.
fn login(file: &Path, registry: &str) -> anyhow::Result<Option<DockerCredential>> {
    let Some(text) = text::read_file(file)? else { return Ok(None) };
    for key in (registry == DOCKER_HUB).then_some(DOCKER_HUB_KEY).into_iter().chain([registry]) {
        match get_credential_from_reader(text.as_bytes(), key) {
            Err(CredentialRetrievalError::NoCredentialConfigured) => {}
            Err(CredentialRetrievalError::HelperFailure { stdout, .. }) if stdout.contains("not found") => {}
            login => return Ok(Some(login?)),
        }
    }
    Ok(None)
}
