//! `luthier token`: creates, lists and deletes join tokens.

use crate::{
    Outcome,
    args::{Kubeconfig, Token},
    output::outln,
};
use luthier::{
    admin::{self, JoinTokens, TokenInfo},
    env::Env,
};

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
