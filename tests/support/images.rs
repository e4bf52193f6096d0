//! Makes OCI images without a network, from BusyBox and other programs of this host.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use skein_images::digest_of;
use skein_images::manifest::own_architecture;
use tar::{EntryType, Header};

use super::TIMEOUT;
use super::process::{program, run};

const PASSWD: &str =
    "root:x:0:0::/root:/bin/sh\nweb:x:1000:1000::/home/web:/bin/sh\npostgres:x:999:999::/:/bin/sh\n";
/// Takes the paths from the output of `ldd`.
const LIBRARY_PATHS: &str = "grep -o '/[^ ]* (0x' | cut -d ' ' -f 1";
const GROUP: &str = "root:x:0:\nweb:x:1000:\nstaff:x:50:web\npostgres:x:999:\n";

/// A layer. Its paths are written as they are, also those that a careful archiver refuses.
pub(crate) struct Layer(tar::Builder<Vec<u8>>);

impl Layer {
    pub(crate) fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    /// A shell, its tools, and the users `root`, `web` and `postgres`.
    pub(crate) fn busybox() -> Self {
        let busybox = program("busybox").expect("busybox is installed");
        let tools = run(Command::new(&busybox).arg("--list"), TIMEOUT).expect_success();
        let layer = Self::new().directory("bin").directory("etc").entry(
            "tmp",
            EntryType::Directory,
            (0o1777, 0),
            b"",
        );
        let layer = layer.program("bin/busybox", fs::read(busybox).unwrap());
        let layer = layer.file("etc/passwd", PASSWD).file("etc/group", GROUP);
        let tools = tools.lines().filter(|tool| *tool != "busybox");
        tools.fold(layer, |layer, tool| layer.symlink(&format!("bin/{tool}"), "busybox"))
    }

    /// For a link, `content` is its target.
    pub(crate) fn entry(
        mut self,
        path: &str,
        kind: EntryType,
        (mode, owner): (u32, u64),
        content: &[u8],
    ) -> Self {
        let is_link = kind.is_symlink() || kind.is_hard_link();
        let mut header = Header::new_gnu();
        let data = if is_link { &[][..] } else { content };
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_mtime(1_700_000_000);
        header.set_size(data.len() as u64);
        header.set_device_major(1).and(header.set_device_minor(3)).unwrap();
        if is_link {
            header.set_link_name_literal(content).unwrap();
        }
        match header.as_old_mut().name.get_mut(..path.len()) {
            Some(name) => {
                name.copy_from_slice(path.as_bytes());
                header.set_cksum();
                self.0.append(&header, data).unwrap();
            }
            None => self.0.append_data(&mut header, path, data).unwrap(),
        }
        self
    }

    pub(crate) fn file(self, path: &str, content: impl AsRef<[u8]>) -> Self {
        self.entry(path, EntryType::Regular, (0o644, 0), content.as_ref())
    }

    pub(crate) fn program(self, path: &str, content: impl AsRef<[u8]>) -> Self {
        self.entry(path, EntryType::Regular, (0o755, 0), content.as_ref())
    }

    pub(crate) fn directory(self, path: &str) -> Self {
        self.entry(path, EntryType::Directory, (0o755, 0), b"")
    }

    pub(crate) fn symlink(self, path: &str, target: &str) -> Self {
        self.entry(path, EntryType::Symlink, (0o777, 0), target.as_bytes())
    }

    /// Adds files and directories of this host under their own paths, with the libraries that their programs need.
    pub(crate) fn installed(self, paths: &[impl AsRef<Path>]) -> Self {
        let script = format!(
            "find \"$@\" -xtype f -not -path '*/__pycache__/*'; \
             find \"$@\" -xtype f \\( -name '*.so' -o -path '*bin/*' \\) -exec ldd {{}} + 2>/dev/null | {LIBRARY_PATHS}"
        );
        self.listed(Command::new("sh").args(["-c", &script, "sh"]).args(paths.iter().map(AsRef::as_ref)))
    }

    /// Makes `/usr/local/bin/NAME` lead to an installed program, unless the program is that file.
    pub(crate) fn on_path(self, name: &str, program: &Path) -> Self {
        let link = format!("usr/local/bin/{name}");
        if program == Path::new("/").join(&link) {
            self
        } else {
            self.symlink(&link, program.to_str().unwrap())
        }
    }

    pub(crate) fn libraries_of(self, program: &str) -> Self {
        self.listed(Command::new("sh").args(["-c", &format!("ldd \"$0\" | {LIBRARY_PATHS}"), program]))
    }

    /// Adds the files whose paths a command prints, and the loader's cache, without which it finds no library outside its
    /// default directories.
    fn listed(mut self, command: &mut Command) -> Self {
        let paths = run(command, TIMEOUT).expect_success();
        for path in paths.lines().chain(["/etc/ld.so.cache"]).collect::<BTreeSet<_>>() {
            self.0.append_path_with_name(path, &path[1..]).unwrap();
        }
        self
    }

    pub(crate) fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

/// A directory in the OCI image layout.
pub(crate) struct Layout {
    pub(crate) path: PathBuf,
    images: Vec<Value>,
}

impl Layout {
    pub(crate) fn new(path: PathBuf) -> Self {
        fs::create_dir_all(path.join("blobs/sha256")).unwrap();
        fs::write(path.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
        Self { path, images: Vec::new() }
    }

    pub(crate) fn blob_path(&self, descriptor: &Value) -> PathBuf {
        self.path.join("blobs").join(descriptor["digest"].as_str().unwrap().replace(':', "/"))
    }

    fn blob(&self, media_type: &str, bytes: &[u8]) -> Value {
        let media_type = format!("application/vnd.oci.image.{media_type}");
        let descriptor = json!({"mediaType": media_type, "digest": digest_of(bytes), "size": bytes.len()});
        fs::write(self.blob_path(&descriptor), bytes).unwrap();
        descriptor
    }

    /// Adds an image, and returns its manifest. `process` has the fields of its `config`, and can name its
    /// `architecture`. With `gzip` there, the layers are compressed.
    pub(crate) fn add(&mut self, tag: &str, process: Value, layers: &[&[u8]]) -> Value {
        let architecture = process["architecture"].as_str().unwrap_or(own_architecture());
        let digests: Vec<_> = layers.iter().map(|layer| digest_of(layer)).collect();
        let config = json!({
            "os": "linux", "architecture": architecture, "config": process,
            "rootfs": {"type": "layers", "diff_ids": digests}, "history": vec![json!({}); layers.len()],
        });
        let layer = |bytes: &&[u8]| match process["gzip"] == true {
            true => self.blob("layer.v1.tar+gzip", &gzip(bytes).unwrap()),
            false => self.blob("layer.v1.tar", bytes),
        };
        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": self.blob("config.v1+json", config.to_string().as_bytes()),
            "layers": layers.iter().map(layer).collect::<Vec<_>>(),
        });
        let mut descriptor = self.blob("manifest.v1+json", manifest.to_string().as_bytes());
        descriptor["platform"] = json!({"os": "linux", "architecture": architecture});
        self.tag(tag, descriptor);
        manifest
    }

    /// Adds an index of images for several platforms.
    pub(crate) fn add_index(&mut self, tag: &str, parts: &[&str]) {
        let manifests: Vec<_> = parts.iter().map(|tag| self.descriptor(tag)).collect();
        let index = json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": manifests});
        self.tag(tag, self.blob("index.v1+json", index.to_string().as_bytes()));
    }

    fn tag(&mut self, tag: &str, mut descriptor: Value) {
        descriptor["annotations"] = json!({"org.opencontainers.image.ref.name": tag});
        self.images.retain(|image| image["annotations"] != descriptor["annotations"]);
        self.images.push(descriptor);
        fs::write(
            self.path.join("index.json"),
            json!({"schemaVersion": 2, "manifests": self.images}).to_string(),
        )
        .unwrap();
    }

    pub(crate) fn descriptor(&self, tag: &str) -> &Value {
        let has_tag = |image: &&Value| image["annotations"]["org.opencontainers.image.ref.name"] == tag;
        self.images.iter().find(has_tag).expect("an image with this tag")
    }

    /// The name for `--image` and for skopeo.
    pub(crate) fn name(&self, tag: &str) -> String {
        format!("oci:{}:{tag}", self.path.display())
    }
}

fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// The configuration of an image that serves the directory `/www` on port 8080.
pub(crate) fn web_server() -> Value {
    json!({"Cmd": ["httpd", "-f", "-p", "8080", "-h", "/www"]})
}

/// A `fly.toml` for an app on port 8080.
pub(crate) fn fly_toml(app: &str, more: &str) -> String {
    format!(
        "app = {app:?}\nprimary_region = \"iad\"\nkill_signal = \"SIGKILL\"\n{more}\n[http_service]\ninternal_port = 8080\n"
    )
}
