//! A laptop, rented servers, and a host that stands in for the internet: DNS, pebble, and a store of S3.

use std::fs;

use serde_json::json;

use crate::support::images::{Layer, Layout, fly_toml};
use crate::support::rig::{BASE_DOMAIN, Host, Rig};
use crate::support::{TIMEOUT, eventually};

const INTERNET: &str = "10.66.0.2";
pub(crate) const ACME: &str = "--acme-directory https://10.66.0.2:14000/dir --acme-root /root/pebble.pem";

/// Gives a host an `/etc` and a `/usr/local` of its own.
const OWN_FILES: &str = "mkdir -p /own/etc /own/work /own/local/bin; chmod 755 /; mount --bind /own/local /usr/local
mount -t overlay -o lowerdir=/etc,upperdir=/own/etc,workdir=/own/work overlay /etc
rm -f /etc/resolv.conf; echo nameserver 10.66.0.2 > /etc/resolv.conf; echo 127.0.0.1 localhost $(hostname) > /etc/hosts";

/// Root has the laptop's key, and so have `deploy`, who may use sudo, and `guest`, for whom sudo wants a password.
const SSHD: &str = r#"mkdir /run/sshd; ssh-keygen -q -t ed25519 -N '' -f /own/host-key
for user in deploy guest; do useradd -m -p '*' $user; done; usermod -p '*' root
printf 'deploy ALL=(ALL) NOPASSWD: ALL\nguest ALL=(ALL) ALL\n' > /etc/sudoers.d/users
/usr/sbin/sshd -f /dev/null -h /own/host-key -E /var/log/sshd -o AuthorizedKeysFile=/own/keys -o StrictModes=no \
    -o PasswordAuthentication=no -o KbdInteractiveAuthentication=no"#;

pub(crate) struct World {
    pub(crate) laptop: Host,
    pub(crate) internet: Host,
    pub(crate) rig: Rig,
}

pub(crate) struct Server {
    pub(crate) host: Host,
    /// The address at which others reach it.
    pub(crate) ip: String,
    _gateway: Option<Host>,
}

impl World {
    pub(crate) fn new() -> Self {
        let rig = Rig::new();
        let laptop = rig.host("laptop", 100);
        let internet = rig.host("internet", 2);
        laptop.sh(OWN_FILES).expect_success();
        laptop
            .write("/root/.ssh/config", "StrictHostKeyChecking no\nLogLevel ERROR\nIdentityFile ~/.ssh/id\n");
        laptop.sh("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id").expect_success();
        Self { laptop, internet, rig }
    }

    /// An empty server at 10.66.0.`number`.
    pub(crate) fn server(&self, number: u8) -> Server {
        let host = self.rig.host(&format!("server{number}"), number);
        host.write("/own/keys", fs::read(self.laptop.path("/root/.ssh/id.pub")).unwrap());
        host.sh(&format!("{OWN_FILES}\n{SSHD}")).expect_success();
        Server { ip: host.ip(), host, _gateway: None }
    }

    /// An empty server that has only a private address, to which 10.66.0.`number` is translated.
    pub(crate) fn server_behind_nat(&self, number: u8) -> Server {
        let gateway = self.rig.host(&format!("gateway{number}"), number);
        let server = self.server(number + 1);
        let ip = gateway.ip();
        let network = format!("172.31.{number}");
        let translation = format!(
            "ip addr add {network}.1/24 dev eth0; sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0
            nft -f - <<END
table ip nat {{
  chain in {{ type nat hook prerouting priority -100; ip daddr {ip} dnat to {network}.5; }}
  chain out {{ type nat hook postrouting priority 100; ip saddr {network}.5 snat to {ip}; }}
}}
END"
        );
        gateway.sh(&translation).expect_success();
        let private = format!(
            "ip addr flush dev eth0; ip addr add {network}.5/24 dev eth0; ip route add default via {network}.1"
        );
        server.host.sh(&private).expect_success();
        Server { ip, _gateway: Some(gateway), ..server }
    }

    /// Starts DNS and pebble. The laptop gets the certificate of pebble's server and, as `ca.pem`, its root.
    pub(crate) fn start_authority(&self) {
        self.start_authority_with("pebble-challtestsrv -dns01 :53 -defaultIPv4 '' -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 ''");
    }

    /// The same with another command for the resolver.
    pub(crate) fn start_authority_with(&self, resolver: &str) {
        let Self { internet, laptop, .. } = self;
        let config = json!({"pebble": {
            "listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "/root/pebble.pem",
            "privateKey": "/root/key.pem", "httpPort": 80, "tlsPort": 443,
        }});
        internet.write("/root/pebble.json", config.to_string());
        let certify = format!(
            "cd /root; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=pebble -keyout key.pem \
             -out pebble.pem -addext subjectAltName=IP:{INTERNET} -addext basicConstraints=critical,CA:FALSE; cat pebble.pem"
        );
        laptop.write("/root/pebble.pem", internet.sh(&certify).expect_success());
        internet.daemon("dns", resolver);
        internet.daemon(
            "pebble",
            "env PEBBLE_VA_NOSLEEP=1 pebble -config /root/pebble.json -dnsserver 127.0.0.1:53",
        );
        laptop.until(&format!(
            "curl -sSf --cacert /root/pebble.pem https://{INTERNET}:15000/roots/0 > /root/ca.pem"
        ));
    }

    pub(crate) fn set_dns(&self, host: &str, addresses: &[&str]) {
        let body = json!({"host": format!("{host}."), "addresses": addresses});
        self.internet.until(&format!(
            "for call in clear-a add-a; do curl -sSf -d '{body}' 127.0.0.1:8055/$call; done"
        ));
    }

    pub(crate) fn set_alias(&self, host: &str, target: &str) {
        let body = json!({"host": format!("{host}."), "target": format!("{target}.")});
        self.internet.until(&format!("curl -sSf -d '{body}' 127.0.0.1:8055/set-cname"));
    }

    /// Starts SeaweedFS with the bucket `backups`, and gives the laptop its credentials.
    pub(crate) fn start_s3(&self, weed: &std::path::Path) {
        // A symbolic link could lead nowhere in the files of another host.
        let weed = &weed.canonicalize().unwrap();
        let Self { internet, laptop, .. } = self;
        fs::hard_link(weed, internet.path("/opt/bin/weed"))
            .or_else(|_| fs::copy(weed, internet.path("/opt/bin/weed")).map(drop))
            .unwrap();
        let user = json!({"name": "skein", "credentials": [{"accessKey": "skein", "secretKey": "s3cret"}], "actions": ["Admin", "Read", "List", "Write"]});
        internet.write("/root/s3.json", json!({"identities": [user]}).to_string());
        let options = "-ip=10.66.0.2 -dir=/var/lib -master.volumeSizeLimitMB=64 -master.telemetry=false -s3 -s3.config=/root/s3.json";
        // By default it refuses writes when less than a hundredth of the disk is free, however much that is.
        internet.daemon("weed", &format!("weed server {options} -volume.minFreeSpace=200MiB"));
        let variables = format!(
            "AWS_ACCESS_KEY_ID=skein\nAWS_SECRET_ACCESS_KEY=s3cret\nAWS_ENDPOINT_URL=http://{INTERNET}:8333\n"
        );
        laptop.write("/root/profile", variables);
    }

    pub(crate) fn create_bucket(&self) {
        let signed = "curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 -u skein:s3cret";
        eventually("the store takes a bucket", TIMEOUT * 3, || {
            let created = self.laptop.sh(&format!("{signed} -X PUT $AWS_ENDPOINT_URL/backups"));
            if created.status.success() { Ok(()) } else { Err(created) }
        });
    }

    /// Writes the app `shop` to `/srv/shop` of the laptop. It serves its region, its secret and its volume.
    pub(crate) fn write_shop(&self, more: &str) {
        let script = "echo $FLY_REGION $GREETING > /www/index.html; echo opened in $FLY_REGION; exec httpd -f -p 8080 -h /www";
        let layer = Layer::busybox().directory("www").symlink("www/data", "/data");
        Layout::new(self.laptop.path("/srv/image")).add(
            "shop",
            json!({"Cmd": ["sh", "-c", script]}),
            &[&layer.bytes()],
        );
        self.laptop.write(
            "/srv/shop/fly.toml",
            fly_toml("shop", &format!("{more}\n[build]\nimage = \"oci:/srv/image:shop\"")),
        );
    }

    /// Runs a command of the user, in the directory of the app. Returns what it printed on both outputs.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        let output = self
            .laptop
            .sh(&format!("mkdir -p /srv/shop; cd /srv/shop; exec 2>&1\n{command}"))
            .expect_success();
        eprintln!("$ {command}\n{output}");
        output
    }

    /// Runs a command that has to fail with a message that has all these words.
    #[track_caller]
    pub(crate) fn refused(&self, command: &str, words: &[&str]) {
        let result = self.laptop.sh(&format!("mkdir -p /srv/shop; cd /srv/shop; exec 2>&1\n{command}"));
        eprintln!("$ {command}\n{}", result.stdout);
        assert!(
            !result.status.success() && words.iter().all(|word| result.stdout.contains(word)),
            "{command}: {words:?}: {result:#?}"
        );
    }

    /// Runs a command that has to succeed and print all these words.
    #[track_caller]
    pub(crate) fn prints(&self, command: &str, words: &[&str]) {
        let output = self.run(command);
        assert!(words.iter().all(|word| output.contains(word)), "{command}: {words:?}: {output}");
    }

    /// Creates a cluster without certificates.
    pub(crate) fn init(&self, server: &Server) -> String {
        self.run(&init_command(server))
    }

    /// The body of `https://shop.apps.example.net/PATH` at one server.
    pub(crate) fn page(&self, server: &Server, path: &str) -> String {
        let host = format!("shop.{BASE_DOMAIN}");
        let ip = &server.ip;
        self.run(&format!("curl -sSf --cacert /root/ca.pem --resolve {host}:443:{ip} https://{host}/{path}"))
            .trim()
            .to_owned()
    }
}

pub(crate) fn init_command(server: &Server) -> String {
    format!("skein server init root@{} --region iad --domain {BASE_DOMAIN} --no-acme", server.ip)
}

impl Server {
    /// Makes the server look as if it ran systemd.
    pub(crate) fn imitate_systemd(&self) {
        self.host.write("/own/local/bin/systemctl", include_str!("systemctl"));
        self.host.sh("chmod 755 /usr/local/bin/systemctl; mkdir -p /run/systemd/system").expect_success();
    }

    /// The files of Skein that the server has.
    pub(crate) fn files(&self) -> Vec<String> {
        let list = "for file in /usr/local/bin/skein /usr/local/bin/.skein* /etc/skein/* /var/lib/skein /etc/systemd/system/skein*; do
            [ ! -e $file ] || echo $file; done";
        self.host.sh(list).expect_success().lines().map(str::to_owned).collect()
    }

    #[track_caller]
    pub(crate) fn expect_untouched(&self) {
        eventually("the server is as it was", TIMEOUT, || {
            Some(self.files()).filter(|files| !files.is_empty()).map_or(Ok(()), Err)
        });
    }

    /// Drops what arrives and matches `rule`, unless it answers a packet of the server. An empty rule opens the firewall.
    pub(crate) fn firewall(&self, rule: &str) {
        let chain = "type filter hook input priority 0; ct state established accept";
        let table = if rule.is_empty() {
            String::new()
        } else {
            format!("table inet wall {{ chain in {{ {chain}; {rule} drop; }}; }}")
        };
        self.host.sh(&format!("echo 'flush ruleset; {table}' | nft -f -")).expect_success();
    }
}
