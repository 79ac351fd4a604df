//! One route: who answers it, whom, and what its types say about it.

use std::ops::DerefMut;
use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing::{MethodFilter, on};

use crate::answer::Answer;
use crate::failure::Failure;
use crate::input::Input;
use crate::openapi::Operation;
use crate::received::Received;
use crate::strict::Accepted;

/// A route of an API. Router and description are both made of it, so they cannot differ.
///
/// `R` is the request that its handler takes, `U` says who may use it.
pub struct Route<R, U> {
    /// `GET` and so on.
    pub method: Method,
    /// With names of its variable parts, as in `/v1/config/{key}`.
    pub path: &'static str,
    /// Who may use it.
    pub users: U,
    /// What it does, in a sentence.
    pub summary: &'static str,
    page: Page<R>,
    /// Adds what the handler takes and answers.
    pub(crate) describe: fn(&mut Operation<'_>),
}

/// Routes about one thing.
pub struct Section<R, U> {
    /// The thing.
    pub name: &'static str,
    /// What can be done with it.
    pub routes: Vec<Route<R, U>>,
}

/// A handler. All have this one type, so that the framework's part is compiled once and not for each.
type Page<R> = Arc<dyn Fn(R) -> Answering + Send + Sync>;

/// What a handler returns when it is called.
pub type Answering = Pin<Box<dyn Future<Output = Result<Response, Failure>> + Send>>;

/// An `async fn` that takes a request and up to three [`Input`]s, and returns an [`Answer`] or a [`Failure`].
///
/// A request with a query parameter, JSON key or body that the inputs do not describe is refused before the function runs.
pub trait Handler<R, Inputs, A>: Copy + Send + Sync + 'static {
    /// Calls it.
    fn answer(self, request: R) -> Answering;

    /// Says what it takes and answers.
    fn describe(operation: &mut Operation<'_>);
}

macro_rules! handlers {
    ($($Input:ident $input:ident),*) => {
        impl<F, R, Answered, A, $($Input),*> Handler<R, ($($Input,)*), A> for F
        where
            F: Fn(R, $($Input),*) -> Answered + Copy + Send + Sync + 'static,
            R: DerefMut<Target = Received> + Send + 'static,
            Answered: Future<Output = Result<A, Failure>> + Send + 'static,
            A: Answer,
            $($Input: Input,)*
        {
            #[allow(unused_mut, reason = "it is read where there are inputs")]
            fn answer(self, mut request: R) -> Answering {
                Box::pin(async move {
                    Accepted::of::<F>(<Self as Handler<R, ($($Input,)*), A>>::describe).check(&request)?;
                    $(let $input = $Input::read(&mut request).await?;)*
                    self(request, $($input),*).await.map(Answer::respond)
                })
            }

            fn describe(operation: &mut Operation<'_>) {
                $($Input::describe(operation);)*
                A::describe(operation);
            }
        }
    };
}

handlers!();
handlers!(First first);
handlers!(First first, Second second);
handlers!(First first, Second second, Third third);

fn route<H: Handler<R, I, A>, R: 'static, I, A, U>(
    (method, path): (Method, &'static str),
    users: U,
    handler: H,
    summary: &'static str,
) -> Route<R, U> {
    let page: Page<R> = Arc::new(move |request| handler.answer(request));
    Route { method, path, users, summary, page, describe: H::describe }
}

macro_rules! methods {
    ($($name:ident $METHOD:ident),+) => {$(
        #[doc = concat!("A route for `", stringify!($METHOD), "`: the path, who may use it, who answers, and what it does in a sentence.")]
        pub fn $name<H: Handler<R, I, A>, R: 'static, I, A, U>(
            path: &'static str,
            users: U,
            handler: H,
            summary: &'static str,
        ) -> Route<R, U> {
            route((Method::$METHOD, path), users, handler, summary)
        }
    )+};
}

methods!(get GET, post POST, put PUT, patch PATCH, delete DELETE);

/// Serves all routes. `admit` looks at who asks, and makes what handlers take of what came.
pub fn router<R, U, Admitted>(
    routes: impl IntoIterator<Item = Route<R, U>>,
    admit: impl Fn(Request, U) -> Admitted + Clone + Send + Sync + 'static,
) -> Router
where
    R: Send + 'static,
    U: Clone + Send + Sync + 'static,
    Admitted: Future<Output = Result<R, Failure>> + Send + 'static,
{
    let router = routes.into_iter().fold(Router::new(), |router, Route { method, path, users, page, .. }| {
        let admit = admit.clone();
        let handler = move |request: Request| {
            let admitted = admit(request, users.clone());
            let page = page.clone();
            async move { page(admitted.await?).await }
        };
        router.route(path, on(filter(method), handler))
    });
    router.method_not_allowed_fallback(not_allowed)
}

fn filter(method: Method) -> MethodFilter {
    method.try_into().expect("routes have standard methods")
}

async fn not_allowed(method: Method) -> Failure {
    Failure::invalid(format!("this page does not take {method}")).status(StatusCode::METHOD_NOT_ALLOWED)
}
