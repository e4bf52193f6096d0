//! `skein node token`: creates, lists and revokes join tokens.

use anyhow::Context as _;
use clap::{Args, Subcommand};
use skein_api_client::Client;
use skein_api_types::CreateJoinToken;
use skein_cluster::token::JoinTokenText;
use skein_model::TokenId;
use skein_model::machine::GoDuration;

use crate::ctx::Ctx;
use crate::out::{self, Table};

/// The arguments of `skein node token`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// The number of nodes that can join with the token
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// How long the token is valid, for example 30m
    #[arg(long, default_value = "1h", value_parser = ttl)]
    ttl: GoDuration,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Lists the join tokens that can still be used, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Revokes a join token; nodes that have joined with it stay
    Revoke {
        /// The token's id, or the whole token
        id: String,
    },
}

fn ttl(text: &str) -> Result<GoDuration, String> {
    let time: GoDuration = text.parse().map_err(|error| format!("{error}"))?;
    if time.0.as_secs() == 0 { Err("it would never be valid: write 1s or more".to_owned()) } else { Ok(time) }
}

pub(super) async fn run(args: TokenArgs, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    match args.command {
        None => {
            create(&CreateJoinToken { uses: args.uses, ttl_seconds: args.ttl.0.as_secs() }, client, ctx).await
        }
        Some(TokenCommand::List) => list(client, ctx).await,
        Some(TokenCommand::Revoke { id }) => {
            let id = token_id(&id)?;
            client.revoke_join_token(id).await?;
            out::note(&format!("join token {id} is revoked"));
            Ok(())
        }
    }
}

async fn create(body: &CreateJoinToken, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let created = client.create_join_token(body).await?;
    if ctx.json {
        return out::json(&created);
    }
    out::note(
        "on the new server, set `join` in node.toml to this token, and start `skein node run --config node.toml`",
    );
    out::data(&created.token)
}

async fn list(client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let tokens = client.join_tokens().await?;
    if ctx.json {
        return out::json(&tokens);
    }
    let mut table = Table::new(&["ID", "USES LEFT", "CREATED", "EXPIRES"]);
    for token in tokens {
        table.row([token.id, token.uses_left.to_string(), token.created_at, token.expires_at]);
    }
    table.print()
}

/// Parses the id of a join token, from the id alone or from the whole token.
fn token_id(text: &str) -> anyhow::Result<TokenId> {
    let id = text.parse::<JoinTokenText>().map(|token| token.id).ok().or_else(|| text.trim().parse().ok());
    // The text may be a secret, so the message does not repeat it.
    id.context("this is neither a join token nor its id; `skein node token list` shows the ids")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_lifetime_is_at_least_one_second() {
        assert_eq!(ttl("30m").unwrap().0.as_secs(), 1800);
        assert!(ttl("0s").unwrap_err().contains("1s or more"));
        assert!(ttl("999ms").is_err());
        assert!(ttl("soon").is_err());
    }

    #[test]
    fn id_is_found_in_a_whole_token_and_errors_hide_the_text() {
        let id = TokenId(ulid::Ulid(7));
        let seeds = vec!["127.0.0.1:1".parse().unwrap()];
        let token = JoinTokenText { seeds, authority_sha256: [1; 32], id, secret: [2; 32] };
        for text in [id.to_string(), format!("{id}\r\n"), format!("{token}\n")] {
            assert_eq!(token_id(&text).unwrap(), id);
        }
        assert!(!token_id("skein1.5ec4e7").unwrap_err().to_string().contains("5ec4e7"));
    }
}
