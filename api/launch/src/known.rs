//! What is known about common images without pulling them.

/// A server that is no web service of the project, even if it publishes a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Known {
    /// The name of the product's official image.
    pub(crate) product: &'static str,
    pub(crate) port: u16,
    /// `None` unless the image is laid out as the official one.
    pub(crate) layout: Option<Layout>,
}

/// The layout of an official image. Each of them has the entry point [`ENTRYPOINT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Layout {
    /// The user to which the entry point would change. Starting as that user needs no subordinate ids.
    pub(crate) user: &'static str,
    /// The directory that has the data, in every version.
    pub(crate) data: &'static str,
}

pub(crate) const ENTRYPOINT: &str = "docker-entrypoint.sh";

const fn database(product: &'static str, port: u16, user: &'static str, data: &'static str) -> Known {
    Known { product, port, layout: Some(Layout { user, data }) }
}

pub(crate) const POSTGRES: Known = database("postgres", 5432, "postgres", "/var/lib/postgresql");
pub(crate) const REDIS: Known = database("redis", 6379, "redis", "/data");
const MYSQL: Known = database("mysql", 3306, "mysql", "/var/lib/mysql");

/// Official images, and those that are built on them or like them.
const DATABASES: [(&str, Known); 11] = [
    ("postgres", POSTGRES),
    ("postgis/postgis", POSTGRES),
    ("pgvector/pgvector", POSTGRES),
    ("ankane/pgvector", POSTGRES),
    ("timescale/timescaledb", POSTGRES),
    ("redis", REDIS),
    ("valkey/valkey", database("redis", 6379, "valkey", "/data")),
    ("mysql", MYSQL),
    ("mariadb", MYSQL),
    ("mongo", database("mongo", 27017, "mongodb", "/data/db")),
    ("rabbitmq", database("rabbitmq", 5672, "rabbitmq", "/var/lib/rabbitmq")),
];

/// Other images, by the last parts of their names: those of other publishers, further servers, and tools.
const OTHERS: [(&str, &[&str], u16); 18] = [
    ("postgres", &["postgres", "postgresql", "postgis"], 5432),
    ("redis", &["redis", "redis-stack", "redis-stack-server", "valkey", "keydb"], 6379),
    ("mysql", &["mysql", "mysql-server", "mariadb", "percona"], 3306),
    ("mongo", &["mongo", "mongodb", "mongodb-community-server"], 27017),
    ("rabbitmq", &["rabbitmq"], 5672),
    ("mssql", &["mssql/server", "azure-sql-edge"], 1433),
    ("memcached", &["memcached"], 11211),
    ("elasticsearch", &["elasticsearch", "opensearch"], 9200),
    ("clickhouse", &["clickhouse", "clickhouse-server"], 8123),
    ("cassandra", &["cassandra"], 9042),
    ("meilisearch", &["meilisearch"], 7700),
    ("minio", &["minio"], 9000),
    ("nats", &["nats"], 4222),
    ("mailpit", &["mailpit", "mailhog", "maildev", "mailcatcher"], 1025),
    ("adminer", &["adminer"], 8080),
    ("phpmyadmin", &["phpmyadmin"], 80),
    ("pgadmin", &["pgadmin4"], 80),
    ("mongo-express", &["mongo-express"], 8081),
];

/// The usual ports of web servers, the most likely first.
pub(crate) const WEB_PORTS: [u16; 8] = [80, 8080, 8000, 3000, 5000, 4000, 5173, 4200];

/// Ports of databases, queues and mail servers.
pub(crate) const DATA_PORTS: [u16; 21] = [
    25, 465, 587, 1025, 1433, 1521, 1883, 2181, 3306, 4222, 5432, 5671, 5672, 6379, 6380, 6432, 9042, 9092,
    11211, 26257, 27017,
];

/// The name of an image without Docker Hub's prefixes, and its tag.
fn split(image: &str) -> (&str, &str) {
    let image = image.split('@').next().unwrap_or(image);
    let image =
        image.trim_start_matches("index.").trim_start_matches("docker.io/").trim_start_matches("library/");
    image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, ""))
}

pub(crate) fn server(image: &str) -> Option<Known> {
    let (name, _) = split(image);
    if let Some((_, known)) = DATABASES.iter().find(|(official, _)| *official == name) {
        return Some(*known);
    }
    let matches =
        |end: &&str| name.strip_suffix(end).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'));
    let (product, _, port) = OTHERS.iter().find(|(_, ends, _)| ends.iter().any(matches))?;
    Some(Known { product, port: *port, layout: None })
}

/// The port of PHP's FastCGI server, if the image runs it.
pub(crate) fn fastcgi_port(image: &str) -> Option<u16> {
    let (name, tag) = split(image);
    (matches!(name, "php" | "wordpress") && tag.contains("fpm")).then_some(9000)
}
