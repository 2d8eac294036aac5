//! The web console on the API's port.

use futures::{FutureExt, StreamExt};
use luthier_apiserver::{
    ApiServer,
    http::{Body, Mount},
};
use luthier_console::{Caller, Console, PATH};
use luthier_env::{Cancel, Env};
use luthier_sched_kube::Profiles;

/// Returns the console of `api`. Its live pages end at `stop`, so that they delay no shutdown.
pub(crate) fn mount(env: &Env, api: &ApiServer, profiles: Option<Profiles>, stop: Cancel) -> Mount {
    let mut console = Console::new(env.clone(), api.authenticating_client(None));
    if let Some(profiles) = profiles {
        console = console.with_profiles(profiles);
    }
    let api = api.clone();
    Mount::new(PATH, move |mut request, certificate| {
        if certificate.is_some() {
            let caller = Caller(api.authenticating_client(certificate));
            request.extensions_mut().insert(caller);
        }
        let (response, stopped) = (console.handle(request), stop.cancelled());
        let until_stopped = |body: luthier_console::Body| Body::stream(body.take_until(stopped));
        response.map(|response| response.map(until_stopped)).boxed()
    })
}
