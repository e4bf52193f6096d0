//! Copies a file in parts by the API's `exec`. The Machine needs `sh`, `dd` and `base64` for it.

use std::fs::File;
use std::io::{Read as _, Write as _};

use anyhow::{Context as _, bail};
use data_encoding::BASE64;
use skein_api_client::Client;
use skein_api_types::machines::MachineExec;
use skein_model::{AppName, MachineId};

/// In base64, a part fits into the output of one `exec`.
const PART_BYTES: u64 = 256 << 10;

pub(in crate::ssh) struct RemoteFile<'a> {
    pub(in crate::ssh) client: &'a Client,
    pub(in crate::ssh) app: &'a AppName,
    pub(in crate::ssh) machine: MachineId,
    pub(in crate::ssh) path: &'a str,
}

impl RemoteFile<'_> {
    /// The script has the path in `$0`.
    async fn run(&self, script: &str, stdin: String) -> anyhow::Result<String> {
        let command = ["sh", "-ec", script, self.path].map(str::to_owned).into();
        let result = self
            .client
            .exec(self.app, &self.machine, &MachineExec { command, stdin, ..MachineExec::default() })
            .await?;
        if result.exit_code != 0 {
            bail!("{} in Machine {}: {}", self.path, self.machine, result.stderr.trim());
        }
        Ok(result.stdout)
    }

    /// Returns the size.
    pub(in crate::ssh) async fn get(&self, file: &mut File) -> anyhow::Result<u64> {
        let mut size = 0;
        while size % PART_BYTES == 0 {
            let read = format!(
                "dd bs={PART_BYTES} skip={} count=1 < \"$0\" 2> /dev/null | base64",
                size / PART_BYTES
            );
            let script = format!(
                "[ -f \"$0\" -a -r \"$0\" ] || {{ echo it is no file that can be read >&2; exit 1; }}; {read}"
            );
            let part = skein_machine::files::decode(&self.run(&script, String::new()).await?)
                .context("the Machine sends no base64")?;
            if part.is_empty() {
                break;
            }
            file.write_all(&part).context("write the file")?;
            size += part.len() as u64;
        }
        Ok(size)
    }

    /// Returns the size. The file gets its name when it is complete.
    pub(in crate::ssh) async fn put(&self, mut file: File, mode: u32) -> anyhow::Result<u64> {
        self.run(
            "[ ! -e \"$0\" ] || { echo it exists already >&2; exit 1; }; umask 077; : > \"$0.part\"",
            String::new(),
        )
        .await?;
        let mut size = 0;
        loop {
            let mut part = Vec::new();
            match std::io::Read::by_ref(&mut file)
                .take(PART_BYTES)
                .read_to_end(&mut part)
                .context("read the file")?
            {
                0 => break,
                length => size += length as u64,
            }
            self.run("base64 -d >> \"$0.part\"", BASE64.encode(&part)).await?;
        }
        self.run(&format!("chmod -- {mode:o} \"$0.part\"; mv -- \"$0.part\" \"$0\""), String::new()).await?;
        Ok(size)
    }
}
