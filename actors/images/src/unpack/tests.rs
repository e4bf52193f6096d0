use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;

use folder_tree::Owner;
use tar::{EntryType, Header};

use super::*;

/// An archive of entries such as `a/` for a directory, `a=text`, `a->link` and `a=>hard link`.
fn archive(entries: &[&str]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for entry in entries {
        let split = |separator, kind| entry.split_once(separator).map(|(path, rest)| (path, kind, rest));
        let other =
            (*entry, if entry.ends_with('/') { EntryType::Directory } else { EntryType::Regular }, "");
        let kinds = [
            ("->", EntryType::Symlink),
            ("=>", EntryType::Link),
            ("=", EntryType::Regular),
            ("%", EntryType::Char),
        ];
        let (path, kind, rest) =
            kinds.into_iter().find_map(|(separator, kind)| split(separator, kind)).unwrap_or(other);
        let content = if kind.is_file() { rest } else { "" };
        builder
            .append(
                &header(path, kind, if kind.is_file() { "" } else { rest }, content.len() as u64),
                content.as_bytes(),
            )
            .unwrap();
    }
    builder.into_inner().unwrap()
}

/// Writes the names as they are; the setters of the crate refuse `..`.
fn header(path: &str, kind: EntryType, link: &str, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o555);
    header.set_size(size);
    header.set_cksum();
    header
}

/// The files of the unpacked layers, in the notation of [`archive`]. Nothing may appear beside the root.
fn unpacked(layers: &[Vec<u8>]) -> Result<Vec<String>, ImageError> {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    let mut paths = Vec::new();
    fs::create_dir(&root).unwrap();
    for (number, layer) in layers.iter().enumerate() {
        paths.push(dir.path().join(number.to_string()));
        fs::write(&paths[number], layer).unwrap();
    }
    let own = dir.path().metadata().unwrap();
    let result = unpack(
        &paths,
        &root,
        Ownership::Single(Owner { uid: own.uid(), gid: own.gid() }),
        &Progress::default(),
    );
    assert_eq!(fs::read_dir(&dir).unwrap().count(), layers.len() + 1);
    result.map(|()| list(&root, ""))
}

fn list(directory: &Path, prefix: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = format!("{prefix}{}", entry.file_name().display());
        match fs::read_link(entry.path()) {
            Ok(target) => lines.push(format!("{name}->{}", target.display())),
            Err(_) if entry.path().is_dir() => lines.extend(list(&entry.path(), &format!("{name}/"))),
            Err(_) => lines.push(format!("{name}={}", fs::read_to_string(entry.path()).unwrap())),
        }
    }
    lines.sort();
    lines
}

#[test]
fn whiteouts_hide_only_lower_layers_wherever_they_stand() {
    let lower = archive(&["a/old=1", "a/in/old=1", "b/old=1", "c=1", "d/x=1", "kept=1"]);
    let upper = archive(&[
        "a/new=2",
        "a/in/new=2",
        "a/.wh..wh..opq",
        "b/new=2",
        ".wh.b",
        "c=2",
        ".wh.c",
        ".wh.d",
        ".wh.none",
    ]);
    assert_eq!(unpacked(&[lower, upper]).unwrap(), ["a/in/new=2", "a/new=2", "b/new=2", "c=2", "kept=1"]);
}

#[test]
fn files_directories_and_links_replace_each_other() {
    let lower = archive(&["a/", "a/x=1", "b=1", "c->b", "run/", "var/run->/run", "same=1"]);
    let upper = archive(&["a=2", "b/", "b/x=2", "c=2", "var/run/pid=2", "hard=>same", "same=2"]);
    let expected = ["a=2", "b/x=2", "c=2", "hard=1", "run/pid=2", "same=2", "var/run->/run"];
    assert_eq!(unpacked(&[lower, upper]).unwrap(), expected);
}

#[test]
fn links_lead_nowhere_outside_the_root() {
    let layer = archive(&["up->..", "up/escaped=1", "far->../../outside", "far/x=1", "dev/null%"]);
    assert_eq!(unpacked(&[layer]).unwrap(), ["escaped=1", "far->../../outside", "outside/x=1", "up->.."]);
}

#[test]
fn layers_are_plain_or_compressed_with_gzip_or_zstd() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&archive(&["gzip=1"])).unwrap();
    let zstd = zstd::encode_all(archive(&["zstd=1"]).as_slice(), 1).unwrap();
    let layers = [gzip.finish().unwrap(), zstd, archive(&["plain=1"]), Vec::new()];
    assert_eq!(unpacked(&layers).unwrap(), ["gzip=1", "plain=1", "zstd=1"]);
    for layer in &layers[..2] {
        let error = unpacked(&[layer[..layer.len() - 3].to_vec()]).unwrap_err().to_string();
        assert!(error.contains("ends early"), "{error}");
    }
}

#[test]
fn bad_layers_are_refused_with_the_reason() {
    let zeros = |kind, size| {
        let head = header("zeros", kind, "", size);
        let megabyte = zstd::encode_all(std::io::repeat(0).take(1 << 20), 1).unwrap();
        [zstd::encode_all(&head.as_bytes()[..], 1).unwrap(), megabyte.repeat((size >> 20) as usize)].concat()
    };
    let deep: Vec<String> = (0..6)
        .flat_map(|n| [format!("l{n}/{}", "a/".repeat(40)), format!("l{}->l{n}/{}", n + 1, "a/".repeat(40))])
        .collect();
    for (layer, words) in [
        (archive(&["../x=1"]), "lead out of its root"),
        (archive(&["x=>../0"]), "lead out of its root"),
        (archive(&["up->..", "x=>up/0"]), "can't be unpacked at \"x\""),
        (archive(&["a/.wh.."]), "invalid whiteout"),
        (archive(&["a/.wh..."]), "invalid whiteout"),
        (archive(&["disk%"]), "device file \"disk\""),
        (archive(&["a=12345"])[..515].to_vec(), "ends early"),
        (b"no archive".repeat(99), "is damaged"),
        (zeros(EntryType::Regular, 300 << 20), "more than 200 times its size"),
        (zeros(EntryType::GNULongName, 2 << 20), "1 MiB of names"),
        (archive(&deep.iter().map(String::as_str).collect::<Vec<_>>()), "200 directories"),
    ] {
        let error = unpacked(&[layer]).unwrap_err().to_string();
        assert!(error.starts_with("layer 1 of the image ") && error.contains(words), "{words}: {error}");
    }
}

#[test]
fn image_with_too_many_files_is_refused() {
    let totals = Totals::default();
    let budget = source::Budget::new(&tempfile::tempfile().unwrap(), &totals).unwrap();
    let entries = std::iter::repeat_with(|| budget.headers(|| Some(Ok(()))));
    let (count, error) = entries.enumerate().find_map(|(count, entry)| Some((count, entry.err()?))).unwrap();
    assert_eq!(
        (count, error.to_string().as_str()),
        (500_000, "exceeds the limit of 500000 files in an image")
    );
}
