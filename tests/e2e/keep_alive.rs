//! A Machine learns that the other end of a connection has vanished, and keeps the connections whose other end lives.

use crate::support::rig::Rig;
use crate::support::{TIMEOUT, eventually};

const APP: &str =
    "app = 'shop'\n[[services]]\nprotocol = 'tcp'\ninternal_port = 7000\nports = [{ port = 7000 }]";

/// Has an idle and a busy connection from and to each of two hosts, and a blocked one to the host that lives. Prints how
/// each one ends. It asks for no keep-alive itself.
const MACHINE: &str = "
import os, socket, threading, time
def hold(name, connection):
    os.write(1, f'open: {name}\\n'.encode())
    try:
        while 'blocked' in name: connection.sendall(bytes(65536))
        while 'busy' in name: connection.sendall(b'.'); time.sleep(1)
        connection.recv(1); end = 'closed'
    except OSError: end = 'reset'
    os.write(1, f'ended: {name} {end}\\n'.encode())
def begin(*args): threading.Thread(target=hold, args=args).start()
for kind, host in ('idle', 50), ('busy', 50), ('idle', 60), ('busy', 60), ('blocked', 60):
    begin(f'{kind} to {host}', socket.create_connection((f'10.66.0.{host}', 5432)))
server = socket.create_server(('', 7000))
while True:
    client = server.accept()[0]
    if name := client.recv(99).decode(): begin(name, client)";

const SERVER: &str = "import socket, time; server = socket.create_server(('', 5432)); time.sleep(900)";
const CLIENT: &str = "
import socket, sys, time
clients = {kind: socket.create_connection(('10.66.0.10', 7000)) for kind in ('idle', 'busy')}
for kind, client in clients.items(): client.sendall(f'{kind} from {sys.argv[1]}'.encode())
time.sleep(900)";

#[test]
fn only_connections_with_a_vanished_host_are_reset() {
    require!(root);
    require!("nft");
    let rig = Rig::new();
    let (laptop, _servers) = rig.cluster(["iad"], "");
    let hosts = [50, 60].map(|number| (number, rig.host(&format!("host{number}"), number)));
    for (_, host) in &hosts {
        host.daemon("server", &format!("python3 -c \"{SERVER}\""));
        host.until("ss -ltn | grep 5432");
    }
    laptop.write("/srv/fly.toml", APP);
    laptop.write("/srv/app.py", MACHINE);
    laptop.sh("cd /srv; skein deploy -- python3 app.py; skein ips allocate-v4").expect_success();
    for (number, host) in &hosts {
        host.daemon("client", &format!("python3 -c \"{CLIENT}\" {number}"));
    }
    laptop.until("skein logs -a shop | grep -c open: | grep -x 9");

    let (_, vanishing) = &hosts[0];
    vanishing
        .sh("nft 'table inet wall { chain in { type filter hook input priority 0; policy drop; }; }'")
        .expect_success();

    let ended = eventually("four connections have ended", TIMEOUT * 4, || {
        let ended =
            laptop.sh("sleep 3; skein logs -a shop | sed -n 's/.*ended: //p' | sort").expect_success();
        if ended.lines().count() >= 4 { Ok(ended) } else { Err(ended) }
    });
    assert_eq!(ended, "busy from 50 reset\nbusy to 50 reset\nidle from 50 reset\nidle to 50 reset\n");
}
