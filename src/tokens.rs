//! `skein tokens`: creates, lists and revokes API tokens.

use anyhow::bail;
use clap::Subcommand;
use skein_api_types::CreateToken;
use skein_model::{AppName, OrgSlug, TokenId};

use super::ctx::Ctx;
use super::out::{self, Table};
use super::period;

/// The subcommands of `skein tokens`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokensCommand {
    /// Creates a token and prints it. It can't be shown again
    Create {
        /// The organization that the token gives access to
        #[arg(short, long, required_unless_present_any = ["operator", "app"], conflicts_with = "operator")]
        org: Option<OrgSlug>,
        /// Gives access to the whole cluster
        #[arg(long)]
        operator: bool,
        /// Gives access to this app only, as a job of CI needs it
        #[arg(short, long, conflicts_with = "operator")]
        app: Option<AppName>,
        /// How long the token is valid, such as 12h or 90d [default: until it is revoked]
        #[arg(short = 'x', long, value_name = "TIME", value_parser = period::seconds)]
        expiry: Option<u64>,
        /// Gives read access only
        #[arg(long)]
        read_only: bool,
        /// A name that identifies the token in lists
        #[arg(long, default_value = "")]
        name: String,
    },
    /// Lists tokens, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Revokes a token, and ends its shells and other open calls
    Revoke {
        /// The token's id, which is the second part of the token
        id: String,
    },
}

pub(crate) async fn run(command: TokensCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        TokensCommand::Create { org, operator: _, app, expiry, read_only, name } => {
            let token =
                client.create_token(&CreateToken { org, read_only, name, app, ttl_seconds: expiry }).await?;
            client.barrier().await?;
            if ctx.json {
                return out::json(&token);
            }
            out::note("the token is shown only once:");
            out::data(token.token.as_deref().unwrap_or_default())
        }
        TokensCommand::List => {
            let tokens = client.tokens().await?;
            if ctx.json {
                return out::json(&tokens);
            }
            let mut table = Table::new(&["ID", "NAME", "ORG", "MAY", "CREATED", "APP", "EXPIRES"]);
            for token in tokens {
                let org = token.org.map_or_else(|| "(cluster)".to_owned(), |org| org.to_string());
                let may = if token.read_only { "read" } else { "write" };
                let (app, expires) = (token.app.map(|app| app.to_string()), token.expires_at);
                table.row([
                    token.id,
                    token.name,
                    org,
                    may.to_owned(),
                    token.created_at,
                    app.unwrap_or_default(),
                    expires.unwrap_or_default(),
                ]);
            }
            table.print()
        }
        TokensCommand::Revoke { id } => {
            let id = token_id(&id)?;
            client.revoke_token(id).await?;
            client.barrier().await?;
            out::note(&format!("token {id} is revoked"));
            Ok(())
        }
    }
}

/// Parses a token id, from the id alone or from a complete token.
fn token_id(text: &str) -> anyhow::Result<TokenId> {
    let id = text.strip_prefix("skt_").and_then(|rest| rest.split('_').next()).unwrap_or(text);
    match id.parse() {
        Ok(id) => Ok(id),
        // The text may be a secret, so the message does not repeat it.
        Err(_) => bail!("this is not a token id; `skein tokens list` shows them"),
    }
}

#[cfg(test)]
mod tests {
    use super::token_id;

    #[test]
    fn token_id_is_found_in_a_whole_token_and_errors_hide_the_text() {
        let id = "01JNRQ9VVKJ7HZFMJWJB3M3RYN";
        assert_eq!(token_id(id).unwrap().to_string(), id);
        assert_eq!(token_id(&format!("skt_{id}_aa")).unwrap().to_string(), id);
        assert!(!token_id("skt_secret").unwrap_err().to_string().contains("secret"));
    }
}
