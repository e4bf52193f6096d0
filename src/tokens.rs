//! `skein tokens`: creates, lists and revokes API tokens.

use anyhow::bail;
use clap::{Subcommand, ValueEnum};
use skein_api_types::CreateToken;
use skein_model::{OrgSlug, TokenId};

use super::app_arg::{AppArg, OptionalApp};
use super::ctx::Ctx;
use super::out::{self, Table};
use super::period;

/// The subcommands of `skein tokens`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokensCommand {
    /// Creates a token for an organization, or with -a for one app, and prints it. It can't be shown again
    Create {
        /// As on Fly.io: deploy is for one app, org for an organization, and readonly reads an organization
        kind: Option<TokenKind>,
        /// The organization of org and readonly [default: personal]
        #[arg(value_name = "ORG", conflicts_with = "org")]
        slug: Option<OrgSlug>,
        /// The organization that the token gives access to
        #[arg(short, long, required_unless_present_any = ["operator", "app", "config", "kind"], conflicts_with = "operator")]
        org: Option<OrgSlug>,
        /// Gives access to the whole cluster
        #[arg(long, conflicts_with_all = ["app", "config", "kind"])]
        operator: bool,
        #[command(flatten)]
        app: OptionalApp,
        /// How long the token is valid, such as 12h or 90d [default: until it is revoked]
        #[arg(short = 'x', long, value_name = "TIME", value_parser = period::seconds)]
        expiry: Option<u64>,
        /// Gives read access only
        #[arg(long)]
        read_only: bool,
        /// A name that identifies the token in lists
        #[arg(short, long, default_value = "")]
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TokenKind {
    Deploy,
    Org,
    Readonly,
}

pub(crate) async fn run(command: TokensCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        TokensCommand::Create { kind, slug, org, operator: _, app, expiry, read_only, name } => {
            let mut app = app.name()?;
            let mut org = org.or(slug);
            match kind {
                Some(TokenKind::Deploy) if app.is_none() => app = Some(AppArg::default().name()?),
                Some(TokenKind::Org | TokenKind::Readonly) if org.is_none() && app.is_none() => {
                    org = Some("personal".parse()?);
                }
                Some(_) | None => {}
            }
            let read_only = read_only || kind == Some(TokenKind::Readonly);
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
                let app = token.app.map(|app| app.to_string());
                let expires = token.expires_at;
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
