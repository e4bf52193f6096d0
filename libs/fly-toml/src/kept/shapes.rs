//! The keys that are kept as JSON, and the types of their values.

pub(crate) type Keys = &'static [(&'static str, Shape)];

/// The type that flyctl requires of a value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    /// Anything: a key of an older version whose type is not documented.
    Any,
    Text,
    /// A string, or a number, flag or date in its place.
    Scalar,
    /// One of these strings, or an empty one.
    OneOf(&'static [&'static str]),
    /// True or false.
    Flag,
    /// A whole number in a range.
    Integer(u32, u32),
    /// A duration, or a number of nanoseconds.
    Duration,
    /// A size of at least 1 GB, or a number of gigabytes.
    Gigabytes,
    TextList,
    TextOrList,
    /// A table with these keys, or with any.
    Table(Option<Keys>),
    /// A table whose values are strings.
    TextTable,
    /// A table or a list of tables, with these keys.
    Tables(Keys),
}

use Shape::{
    Any, Duration, Flag, Gigabytes, Integer, OneOf, Scalar, Table, Tables, Text, TextList, TextOrList,
    TextTable,
};

/// The limit of numbers for which flyctl has none.
const MANY: u32 = 1_000_000_000;

pub(crate) const TOP: Keys = &[
    ("console_command", Text),
    ("container", Text),
    ("files", Tables(FILE)),
    ("host_dedication_id", Text),
    ("machine_checks", Tables(MACHINE_CHECK)),
    ("machine_config", Text),
    ("statics", Tables(STATIC)),
    ("swap_size_mb", Integer(0, MANY)),
    ("user_data", Any),
];

const FILE: Keys = &[
    ("guest_path", Text),
    ("local_path", Text),
    ("processes", TextList),
    ("raw_value", Text),
    ("secret_name", Text),
];

const STATIC: Keys =
    &[("guest_path", Text), ("index_document", Text), ("tigris_bucket", Text), ("url_prefix", Text)];

pub(crate) const MACHINE_CHECK: Keys = &[
    ("command", TextList),
    ("entrypoint", TextList),
    ("image", Text),
    ("kill_signal", Text),
    ("kill_timeout", Duration),
];

pub(crate) const MOUNT: Keys = &[
    ("auto_extend_size_increment", Gigabytes),
    ("auto_extend_size_limit", Gigabytes),
    ("auto_extend_size_threshold", Integer(0, 99)),
    ("destination", Text),
    ("initial_size", Gigabytes),
    ("processes", TextList),
    ("scheduled_snapshots", Flag),
    ("snapshot_retention", Integer(1, 60)),
    ("source", Text),
];

pub(crate) const METRICS: Keys =
    &[("https", Flag), ("path", Text), ("port", Integer(0, 65_535)), ("processes", TextList)];

pub(crate) const BUILD: Keys = &[
    ("args", TextTable),
    ("builder", Text),
    ("buildpacks", TextList),
    ("builtin", Text),
    ("compose", Table(Some(&[("file", Text)]))),
    ("compression", OneOf(&["gzip", "zstd"])),
    ("compression_level", Integer(0, 9)),
    ("dockerfile", Text),
    ("ignorefile", Text),
    ("settings", Table(None)),
];

pub(crate) const EXPERIMENTAL: Keys = &[
    ("allowed_public_ports", Any),
    ("attached", Table(Some(&[("secrets", Table(Some(&[("export", TextTable)])))]))),
    ("auto_rollback", Flag),
    ("enable_consul", Flag),
    ("enable_etcd", Flag),
    ("lazy_load_images", Flag),
    ("machine_config", Text),
    ("private_network", Any),
];

pub(crate) const DEPLOY: Keys = &[("release_command_vm", Table(Some(RELEASE_VM))), ("seed_command", Text)];

pub(crate) const VM: Keys = &[
    ("gpu_kind", Text),
    ("gpus", Integer(0, MANY)),
    ("host_dedication_id", Text),
    ("kernel_args", TextOrList),
    ("max_memory_mb", Integer(0, MANY)),
    ("persist_rootfs", OneOf(&["never", "always", "restart"])),
];

const RELEASE_VM: Keys = &[
    ("cpu_kind", OneOf(&["shared", "performance"])),
    ("cpus", Integer(0, MANY)),
    ("gpu_kind", Text),
    ("gpus", Integer(0, MANY)),
    ("host_dedication_id", Text),
    ("kernel_args", TextOrList),
    ("max_memory_mb", Integer(0, MANY)),
    ("memory", Scalar),
    ("memory_mb", Integer(0, MANY)),
    ("persist_rootfs", OneOf(&["never", "always", "restart"])),
    ("processes", TextList),
    ("size", Text),
];
