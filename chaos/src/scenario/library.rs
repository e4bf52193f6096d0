//! The scenarios that are built into the binary.

/// A built-in scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Builtin {
    /// Its name, without the number that orders the files.
    pub name: &'static str,
    /// Its file below `chaos/scenarios`, without `.toml`.
    pub file: &'static str,
    pub text: &'static str,
    /// The heading of its group in lists.
    pub group: &'static str,
}

macro_rules! builtins {
    ($($group:literal: $($file:literal)*;)*) => {
        &[$($(Builtin {
            name: short_name($file),
            file: $file,
            text: include_str!(concat!("../../scenarios/", $file, ".toml")),
            group: $group,
        },)*)*]
    };
}

const BUILTINS: &[Builtin] = builtins! {
    "FIRST STEPS":
        "01-node-dies"
        "02-region-cut-off"
        "03-slow-cable"
        "04-frozen-server"
        "05-detour"
        "06-rolling-restart"
        "07-wrong-button"
        "08-lossy-link"
        "09-rush"
        "10-two-at-once"
    ;
    "LINKS":
        "11-one-way"
        "12-bad-cable"
        "13-two-halves"
        "14-full-cable"
    ;
    "SERVERS":
        "15-leader-dies"
        "16-half-an-answer"
        "17-overloaded-server"
        "18-wrong-name"
        "19-poisoned-value"
        "20-wrong-clock"
        "21-slow-disk"
        "22-full-disk"
        "23-expired-certificate"
    ;
    "APPS":
        "24-crashes"
        "25-slow-machine"
        "26-failing-checks"
        "27-cold-start"
        "28-shared-machine"
        "29-replay-storm"
        "30-runaway-script"
        "31-mass-change"
        "32-neighbours"
    ;
    "TWO FAULTS AT ONCE":
        "33-missed-deploy"
        "34-clock-and-cut"
        "35-full-disk-deploy"
        "36-loss-and-restart"
        "37-dead-dns"
        "38-poison-and-restart"
    ;
    "UPGRADES":
        "39-rolling-upgrade"
    ;
    "HARD CASES":
        "40-short-deadlock"
        "41-lasting-deadlock"
        "42-cloned-server"
        "43-similar-names"
        "44-writes-meet-a-freeze"
        "45-no-majority"
        "46-terrible-cable"
        "47-split-and-change"
        "48-clock-behind"
        "49-slow-disk-and-script"
        "50-stuck-on-a-change"
        "51-stale-edge"
        "52-old-certificates"
        "53-two-tenants"
        "54-saturated-edge"
        "55-many-machines-change"
        "56-restored-registry"
        "57-long-catch-up"
        "58-cut-off-server"
    ;
    "ACTORS":
        "59-crashed-listener"
        "60-crashed-handler"
        "61-crashed-dns"
        "62-crashed-peer"
        "63-crashed-machine-actor"
    ;
    "RELEASES":
        "64-bad-deploy"
        "65-death-in-a-deploy"
        "66-closed-laptop"
    ;
    "LONG LINKS":
        "67-ocean-link"
        "68-overfull-cable"
        "69-leader-behind-a-cut"
    ;
    "DATABASES":
        "70-database-restarts"
        "71-dependency-slow"
        "72-dependency-hangs"
        "73-dependency-resets"
    ;
};

const fn short_name(file: &'static str) -> &'static str {
    let (_, name) = file.split_at(3);
    name
}

/// All built-in scenarios, in the order in which a newcomer should run them.
pub fn builtins() -> &'static [Builtin] {
    BUILTINS
}

/// The built-in scenario with this name, which may include its number.
pub fn builtin(name: &str) -> Option<&'static Builtin> {
    BUILTINS.iter().find(|builtin| builtin.name == name || builtin.file == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_built_in_and_valid() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
        let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
        let mut files: Vec<String> = files
            .map(|name| {
                name.to_str().unwrap().strip_suffix(".toml").expect("a scenario is a .toml").to_owned()
            })
            .collect();
        files.sort_unstable();
        let known: Vec<&str> = BUILTINS.iter().map(|builtin| builtin.file).collect();
        assert_eq!(known, files, "list each file in library.rs");
        for Builtin { file, text, .. } in BUILTINS {
            if let Err(diagnostics) = crate::scenario::parse(text) {
                panic!("{}", fly_toml::render(file, text, &diagnostics));
            }
        }
    }
}
