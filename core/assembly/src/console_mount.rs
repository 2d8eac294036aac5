//! The web console on the API's port.

use futures::{FutureExt, Stream, StreamExt};
use luthier_apiserver::{
    ApiServer, ClientAddress, Identity,
    http::{Body, Mount},
};
use luthier_console::{Caller, Console, PATH};
use luthier_env::{Cancel, Env};
use luthier_sched_kube::Profiles;

/// Returns the console of `api`. Its live pages end at `stop`, so that they delay no shutdown.
pub(crate) fn mount(env: &Env, api: &ApiServer, profiles: Option<Profiles>, stop: Cancel) -> Mount {
    let mut console = Console::new(env.clone(), api.authenticating_client(None))
        .with_forwarded_extension::<ClientAddress>()
        .with_work_hook(Mount::before_work);
    if let Some(profiles) = profiles {
        console = console.with_profiles(profiles);
    }

    let api = api.clone();
    let sessions = console.clone();
    let mount = Mount::new(PATH, move |mut request, certificate| {
        if certificate.is_some() {
            let caller = Caller(api.authenticating_client(certificate));
            request.extensions_mut().insert(caller);
        }
        let stop = stop.clone();
        let response = console.handle(request);
        response
            .map(move |response| response.map(|body| convert(body, &stop)))
            .boxed()
    });
    mount
        .with_buffered_bodies()
        .with_max_body_bytes(Console::MAX_BODY_BYTES)
        .with_user(move |request| {
            let user = sessions.user_of(request)?;
            let groups = user.groups.into_iter().flatten();
            Some(groups.fold(Identity::new(user.username?), Identity::group))
        })
}

/// Keeps a complete page whole, so that the server counts it as unread from the start.
fn convert(mut body: luthier_console::Body, stop: &Cancel) -> Body {
    if body.size_hint() == (1, Some(1))
        && let Some(Some(page)) = body.next().now_or_never()
    {
        return Body::full(page);
    }
    Body::stream(body.take_until(stop.cancelled()))
}
