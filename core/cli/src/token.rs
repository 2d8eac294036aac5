//! `luthier token`: creates, lists and deletes join tokens.

use crate::{
    Outcome,
    args::{Kubeconfig, Token},
    output::outln,
};
use luthier_assembly::admin::{self, JoinTokens, TokenInfo};
use luthier_env::Env;
use luthier_pki::JoinToken;

pub(crate) async fn run(command: Token) -> Outcome {
    match command {
        Token::Create {
            api,
            ttl,
            description,
        } => {
            let (tokens, authority) = (tokens(&api)?, admin::authority_pem(&api.read()?));
            let authority = authority.map_err(|e| api.error_with_paths(&e.to_string()))?;
            let ttl = Some(ttl).filter(|ttl| !ttl.is_zero());
            outln!("{}", tokens.create(&authority, ttl, &description).await?)?;
        }
        Token::List { api } => {
            let all = tokens(&api)?.list().await?;
            outln!("{:8} {:22} DESCRIPTION", "ID", "EXPIRES")?;
            for token @ TokenInfo { id, expires, .. } in &all {
                let expires = expires.map_or("never".to_owned(), |end| end.to_string());
                outln!("{id:8} {expires:22} {}", token.description)?;
            }
        }
        Token::Delete { api, ids } => {
            let ids = ids
                .iter()
                .map(|text| id_of(text))
                .collect::<Outcome<Vec<_>>>()?;
            let tokens = tokens(&api)?;
            for id in ids {
                tokens.delete(&id).await?;
                outln!("{id} deleted")?;
            }
        }
    }
    Ok(())
}

fn tokens(api: &Kubeconfig) -> Outcome<JoinTokens> {
    let env = Env::real();
    Ok(JoinTokens::new(env.clone(), api.client(&env)?))
}

/// Returns the ID in a join token, in kubeadm's `ID.SECRET`, or by itself. The error does not
/// repeat `text`, which may have a secret.
fn id_of(text: &str) -> Outcome<String> {
    if let Ok(token) = text.parse::<JoinToken>() {
        return Ok(token.id().to_owned());
    }
    match text.split_once('.') {
        None => Ok(text.to_owned()),
        Some((id, secret)) if id.len() == 6 && secret.len() == 16 => Ok(id.to_owned()),
        Some(_) => Err("expected a whole token, or an ID that `luthier token list` shows".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_found_in_each_form_of_a_token_and_no_error_has_the_secret() {
        let bearer = "abcdef.0123456789abcdef";
        let whole = format!("L1.{}.{bearer}", "0".repeat(64));
        for text in ["abcdef", bearer, whole.as_str()] {
            assert_eq!(id_of(text).unwrap(), "abcdef");
        }

        let error = id_of(&whole[1..]).unwrap_err().to_string();
        assert!(!error.contains("0123"), "{error}");
    }
}
