//! Which addresses are withheld.

use proptest::prelude::*;

use crate::hosts::Hosts;
use crate::notes::Notes;

fn rewrite(name: &str, value: &str) -> String {
    let mut hosts = Hosts::new(&["Allowed.example.com".to_owned()]);
    hosts.add("db", "db");
    hosts.add("my_api", "my-api");
    hosts.rewrite("web", name, name, value, &mut Notes::default())
}

#[test]
fn databases_queues_and_mail_servers_outside_the_project_are_withheld() {
    for (name, value) in [
        ("DATABASE_URL", "postgres://me:pw@HOST:5432/shop?sslmode=require"),
        ("X", "postgresql+psycopg://me:p/w#1@HOST/shop"),
        ("X", "postgres://me:12/ab@HOST/shop"),
        ("X", "postgres://me:p@w@HOST/shop"),
        ("X", "postgresql:///shop?host=HOST"),
        ("X", "jdbc:sqlserver://HOST:1433;databaseName=shop"),
        ("X", "mongodb://me:pw@HOST:27017,db:27017,HOST/shop"),
        ("X", "PLAINTEXT://HOST:9092,SSL://HOST:9093"),
        ("X", "amqps://HOST"),
        ("X", "HOST:6379"),
        ("X", "host=HOST dbname=shop user=me"),
        ("X", "Server=tcp:HOST,1433;Initial Catalog=shop;User Id=me"),
        ("X", "me:pw@tcp(HOST:3306)/shop"),
        ("", "celery --broker=redis://HOST/0 worker"),
        ("--db-host", "HOST"),
        ("ELASTICSEARCH_URL", "https://HOST"),
        ("DB_HOST", "HOST"),
        ("DB_HOST", "\"HOST\" # the real one"),
        ("DB_HOST_REPLICA_2", "HOST"),
        ("PGHOST", "HOST"),
        ("EMAIL_HOST", "HOST"),
        ("MAIL_SERVER", "HOST"),
        ("KAFKA_BOOTSTRAP_SERVERS", "HOST:19092,HOST:19093"),
    ] {
        for host in ["prod.example.com", "192.0.2.7", "[2001:db8::7]", "prod-db"] {
            let rewritten = rewrite(name, &value.replace("HOST", host));
            assert_eq!(rewritten, value.replace("HOST", "withheld.invalid"), "{name}, {host}");
        }
    }
    assert_eq!(rewrite("X", "shop.abc.eu-west-1.rds.amazonaws.com"), "withheld.invalid");
}

#[test]
fn other_values_stay_as_they_are() {
    for (name, value) in [
        ("DATABASE_URL", "postgres://me:pw@db:5432/shop"),
        ("DATABASE_URL", "postgres://me:p/w@db.flycast/shop"),
        ("DATABASE_URL", "postgres://localhost/shop"),
        ("DATABASE_URL", "postgres://allowed.example.com/shop"),
        ("DATABASE_URL", "sqlite:///data/shop.db"),
        ("DATABASE_URL", "file:./dev.db"),
        ("DB_DSN", "Data Source=db;User Id=me;Initial Catalog=shop"),
        ("DB_HOST", "127.0.0.1"),
        ("DB_HOST", "/var/run/postgresql"),
        ("DB_NAME", "shop.main"),
        ("DB_PASSWORD", "a.b:5432"),
        ("DATABASE_URL", "postgres://db:5432/shop?user=me@example.com"),
        ("EMAIL_HOST_USER", "mailer"),
        ("MAIL_FROM_ADDRESS", "shop@example.com"),
        ("POSTGRES_HOST_AUTH_METHOD", "trust"),
        ("API_URL", "https://api.example.com/v1"),
        ("ALLOWED_HOSTS", "shop.example.com"),
        ("", "gunicorn --bind 0.0.0.0:8000 shop.wsgi:application"),
    ] {
        assert_eq!(rewrite(name, value), value, "{name}");
    }
}

#[test]
fn host_of_a_renamed_service_follows_it() {
    assert_eq!(rewrite("API", "http://my_api:8000/my_api"), "http://my-api:8000/my_api");
    assert_eq!(rewrite("API_HOST", "my_api"), "my-api");
    assert_eq!(rewrite("DB_NAME", "my_api"), "my_api");
}

proptest! {
    #[test]
    fn second_rewrite_changes_nothing(value in r#"(redis://|://|[a-cé.:@/,;=\[\]#"( ]|host|5432){0,24}"#) {
        let once = rewrite("DB_HOST", &value);
        prop_assert_eq!(rewrite("DB_HOST", &once), once);
    }
}
