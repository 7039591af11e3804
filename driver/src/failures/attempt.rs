//! The rule that all loops share: an error or a panic of the application's work is a failed attempt.

use crate::concurrent::catch_panic;
use crate::log::with_sources;
use pin_project_lite::pin_project;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Maximum length of an error's text, in bytes.
pub(crate) const MAX_ERROR: usize = 1024;
/// Marks the place where a long text was shortened.
const GAP: &str = " [...] ";

/// Starts one attempt at the application's work, and returns its future. The attempt fails with a bounded text
/// if the work returns an error, which `describe` formats, or if any of its code panics: `start`, the future,
/// its destructor or the error's `Display`.
///
/// The error never outlives a poll, so the future is `Send` even if the error is not.
///
/// # Cancel safety
/// Dropping the future drops the work. A panic in its destructor is then only printed by the panic hook.
pub(crate) fn attempt<F, T, E>(start: impl FnOnce() -> F, describe: fn(E) -> String) -> Attempt<F>
where
    F: Future<Output = Result<T, E>>,
{
    let (work, panic) = match catch_panic(start) {
        Ok(work) => (Some(work), None),
        Err(panic) => (None, Some(panic)),
    };
    Attempt {
        work,
        panic,
        describe,
    }
}

/// Formats a [`HandlerError`](crate::messages::HandlerError) with its sources, for [`attempt`].
pub(crate) fn describe(error: Box<dyn Error + Send + Sync>) -> String {
    with_sources(&*error)
}

/// An error that a job or a query for alarms can return. It is logged with its [sources](Error::source).
///
/// That is any [`Error`], a boxed one, a string, or an `anyhow::Error`. The compiler infers `Kind`, which only keeps
/// the implementations apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an error type",
    note = "implement `std::error::Error` for it, or convert it with `.map_err(|error| error.to_string())`"
)]
pub trait AnyError<Kind> {
    /// Formats the error with its sources.
    fn describe(self) -> String;
}

impl<'a, E: Into<Box<dyn Error + 'a>>> AnyError<&'a ()> for E {
    fn describe(self) -> String {
        with_sources(&*self.into())
    }
}

impl AnyError<()> for Box<dyn Error + Send + Sync + '_> {
    fn describe(self) -> String {
        with_sources(&*self)
    }
}

impl AnyError<()> for Box<dyn Error + Send + '_> {
    fn describe(self) -> String {
        with_sources(&*self)
    }
}

/// A `Result`. It lets [`Attempt`] avoid a parameter for the error, with which the compiler fails to prove that
/// a loop is `Send` if that error is a boxed trait object.
pub(crate) trait Fallible {
    type Value;
    type Error;

    fn into_result(self) -> Result<Self::Value, Self::Error>;
}

impl<T, E> Fallible for Result<T, E> {
    type Value = T;
    type Error = E;

    fn into_result(self) -> Self {
        self
    }
}

pin_project! {
    /// The future of [`attempt`].
    pub(crate) struct Attempt<F>
    where
        F: Future,
        F::Output: Fallible,
    {
        // `None` once the work has ended, or if it never started.
        #[pin]
        work: Option<F>,
        // The message of a panic that kept the work from starting.
        panic: Option<String>,
        describe: fn(<F::Output as Fallible>::Error) -> String,
    }

    impl<F> PinnedDrop for Attempt<F>
    where
        F: Future,
        F::Output: Fallible,
    {
        fn drop(this: Pin<&mut Self>) {
            let mut work = this.project().work;
            let _ = catch_panic(|| work.set(None));
        }
    }
}

impl<F> Future for Attempt<F>
where
    F: Future,
    F::Output: Fallible,
{
    type Output = Result<<F::Output as Fallible>::Value, String>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let Some(work) = this.work.as_mut().as_pin_mut() else {
            let panic = this.panic.take();
            return panic.map_or(Poll::Pending, |panic| Poll::Ready(Err(panic_text(&panic))));
        };

        let describe = *this.describe;
        let step = || work.poll(cx).map(Fallible::into_result).map_err(describe);
        let result = match catch_panic(step) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(result)) => result.map_err(bounded),
            Err(panic) => Err(panic_text(&panic)),
        };

        // The work's destructor is part of the attempt, but must not hide an earlier error.
        let dropped = catch_panic(|| this.work.set(None)).map_err(|panic| panic_text(&panic));
        Poll::Ready(result.and_then(|output| dropped.map(|()| output)))
    }
}

/// Returns the error text for a panic with this message.
pub(crate) fn panic_text(message: &str) -> String {
    bounded(format!("panic: {message}"))
}

/// Shortens a text to [`MAX_ERROR`] bytes. It keeps both ends, because an error's root cause comes last.
pub(crate) fn bounded(text: String) -> String {
    if text.len() <= MAX_ERROR {
        return text;
    }

    let kept = (MAX_ERROR - GAP.len()) / 2;
    let is_boundary = |&index: &usize| text.is_char_boundary(index);
    let head_end = (0..=kept).rfind(is_boundary).unwrap_or(0);
    let tail_start = (text.len() - kept..).find(is_boundary).unwrap_or(text.len());
    [&text[..head_end], GAP, &text[tail_start..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use quickcheck::quickcheck;
    use std::future::{Ready, poll_fn, ready};

    struct PanicsOnDrop;

    impl Drop for PanicsOnDrop {
        fn drop(&mut self) {
            panic!("in the destructor");
        }
    }

    /// Returns a future that has this result, and whose destructor panics.
    fn with_bad_destructor(
        result: Result<(), &'static str>,
    ) -> impl Future<Output = Result<(), &'static str>> {
        let value = PanicsOnDrop;
        poll_fn(move |_| {
            let _kept = &value;
            Poll::Ready(result)
        })
    }

    fn error_of<F: Future<Output = Result<(), &'static str>>>(start: impl FnOnce() -> F) -> String {
        block_on(attempt(start, String::from)).unwrap_err()
    }

    #[test]
    fn each_kind_of_panic_fails_the_attempt() {
        assert_eq!(error_of(|| -> Ready<_> { panic!("early") }), "panic: early");
        assert_eq!(error_of(|| async { panic!("{}", 7) }), "panic: 7");
        assert_eq!(
            error_of(|| with_bad_destructor(Ok(()))),
            "panic: in the destructor"
        );
        assert_eq!(error_of(|| with_bad_destructor(Err("first"))), "first");

        let unprintable = attempt(|| ready(Err::<(), _>(())), |()| panic!("in Display"));
        assert_eq!(block_on(unprintable), Err("panic: in Display".into()));
    }

    #[test]
    fn each_kind_of_error_keeps_its_causes() {
        #[derive(Debug, thiserror::Error)]
        #[error("db error")]
        struct Failed(#[source] std::io::Error);

        let failed = || Failed(std::io::Error::other("refused"));
        for text in [
            failed().describe(),
            Box::<dyn Error>::from(failed()).describe(),
            Box::<dyn Error + Send + Sync>::from(failed()).describe(),
            "db error: refused".describe(),
        ] {
            assert_eq!(text, "db error: refused");
        }
    }

    #[test]
    fn cancelling_an_attempt_contains_the_panic_of_its_destructor() {
        let cancelled = attempt(|| with_bad_destructor(Ok(())), String::from);
        assert_eq!(catch_panic(|| drop(cancelled)), Ok(()));
    }

    quickcheck! {
        fn long_texts_keep_both_ends(part: String, repeats: u8) -> bool {
            let text = format!("start{}end", part.repeat(repeats.into()));
            let short = bounded(text.clone());
            let is_whole_if_short = text.len() > MAX_ERROR || short == text;
            short.len() <= MAX_ERROR && short.starts_with("start") && short.ends_with("end") && is_whole_if_short
        }
    }
}
