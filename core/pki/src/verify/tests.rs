//! The bound on the search for a chain. `tests/system` checks the rules against openssl.

use super::Roots;
use crate::CertificateAuthority;
use luthier_env::Env;

#[tokio::test]
async fn many_intermediates_of_one_name_end_the_search() {
    let env = Env::real();
    let [trusted, stranger] = [(); 2].map(|()| CertificateAuthority::create(&env, "a").unwrap());
    let roots = Roots::from_pem(trusted.certificate_pem().as_bytes()).unwrap();
    for count in [32, 33] {
        let chain = vec![stranger.certificate().clone(); count];
        let error = roots.verify_client(&chain, env.wall()).unwrap_err();
        assert_eq!(error.is_unknown_authority(), count == 32, "{error}");
    }
}
