//! The initial cluster store state of a simulated cluster, and the commands that extend it.

use skein_model::facts::{Command, Settings};
use skein_model::{AppId, NodeNumber, RegionCode};
use skein_testing as testing;
use ulid::Ulid;

const SECRET: [u8; 32] = [7; 32];

/// Returns an id that contains a time, like all real ids. Without the time, encoded messages would be too
/// short.
pub fn ulid(number: u128) -> Ulid {
    Ulid((0x0192_u128 << 112) | number)
}

/// Returns the commands that create an organization and admit `nodes`. The node numbers must be 1, 2, 3 and
/// so on.
pub fn initial_commands(nodes: &[(NodeNumber, RegionCode)]) -> Vec<Command> {
    let settings = Settings { cluster: ulid(7), ..testing::settings() };
    let mut commands = vec![testing::init(settings)];
    commands.push(Command::CreateJoinToken { token: testing::join_token(SECRET) });
    let admit = |(number, region): &(NodeNumber, RegionCode)| {
        testing::add_node(SECRET, region.as_str(), key(*number))
    };
    commands.extend(nodes.iter().map(admit));
    commands
}

fn key(number: NodeNumber) -> [u8; 32] {
    let mut key = [0; 32];
    key[..4].copy_from_slice(&number.0.to_be_bytes());
    key
}

pub fn app_id(number: u128) -> AppId {
    AppId(ulid(number))
}

/// Returns the command that creates an app on the default network of the only organization.
///
/// # Panics
/// If `name` is not a valid app name.
pub fn create_app(number: u128, name: &str) -> Command {
    testing::create_app(app_id(number), name)
}
