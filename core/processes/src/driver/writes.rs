//! The wait for a write to a file: by inotify on Linux, and by polling elsewhere.

pub(super) use system::Writes;

#[cfg(target_os = "linux")]
mod system {
    use luthier_env::Env;
    use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
    use std::{io, os::fd::AsFd, path::Path};
    use tokio::{io::AsyncReadExt, net::unix::pipe::Receiver};

    pub(in crate::driver) struct Writes(Receiver);

    impl Writes {
        pub(in crate::driver) fn to(_: &Env, path: &Path) -> io::Result<Self> {
            let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
            inotify.add_watch(path, AddWatchFlags::IN_MODIFY)?;
            Receiver::from_owned_fd_unchecked(inotify.as_fd().try_clone_to_owned()?).map(Self)
        }

        /// Returns once the file may have grown.
        pub(in crate::driver) async fn next(&mut self) -> io::Result<()> {
            // Only the arrival of events matters, so they are read as bytes.
            self.0.read(&mut [0; 1024]).await.map(drop)
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use luthier_env::Env;
    use std::{io, path::Path, time::Duration};

    const POLL_INTERVAL: Duration = Duration::from_millis(50);

    pub(in crate::driver) struct Writes(Env);

    impl Writes {
        pub(in crate::driver) fn to(env: &Env, _: &Path) -> io::Result<Self> {
            Ok(Self(env.clone()))
        }

        /// Returns once the file may have grown.
        pub(in crate::driver) async fn next(&mut self) -> io::Result<()> {
            self.0.sleep(POLL_INTERVAL).await;
            Ok(())
        }
    }
}
