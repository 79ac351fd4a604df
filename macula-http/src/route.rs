//! Route definitions, from which both the router and the OpenAPI document are built.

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

/// One route of an API.
///
/// `R` is the request type that the handler takes, and `U` is the access requirement.
pub struct Route<R, U> {
    /// The HTTP method.
    pub method: Method,
    /// The path template, such as `/v1/config/{key}`. A final parameter written as `{*key}` may contain slashes.
    pub path: &'static str,
    /// The access requirement.
    pub users: U,
    /// One-sentence summary for the OpenAPI document.
    pub summary: &'static str,
    erased_handler: ErasedHandler<R>,
    /// Adds the handler's inputs and responses to an OpenAPI operation.
    pub(crate) describe: fn(&mut Operation<'_>),
}

macula_proto::opaque_debug!(Route<R, U>);

/// A group of related routes.
pub struct Section<R, U> {
    /// The group's name, used as the OpenAPI tag.
    pub name: &'static str,
    /// The routes in the group.
    pub routes: Vec<Route<R, U>>,
}

macula_proto::opaque_debug!(Section<R, U>);

/// A type-erased handler, so that axum's generic code is compiled once instead of once per route.
type ErasedHandler<R> = Arc<dyn Fn(R) -> Answering + Send + Sync>;

/// The future returned by a handler.
pub type Answering = Pin<Box<dyn Future<Output = Result<Response, Failure>> + Send>>;

/// An `async fn` that takes a request and up to three [`Input`]s, and returns an [`Answer`] or a [`Failure`].
///
/// Before the function runs, the request is rejected if it has a query parameter, JSON key or body that none
/// of the inputs declares.
pub trait Handler<R, Inputs, A>: Copy + Send + Sync + 'static {
    /// Extracts the inputs and calls the function.
    fn answer(self, request: R) -> Answering;

    /// Adds the function's inputs and responses to the OpenAPI operation.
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
            #[allow(unused_mut, reason = "only handlers with inputs mutate the request")]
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
    method: Method,
    path: &'static str,
    users: U,
    handler: H,
    summary: &'static str,
) -> Route<R, U> {
    let erased_handler: ErasedHandler<R> = Arc::new(move |request| handler.answer(request));
    Route { method, path, users, summary, erased_handler, describe: H::describe }
}

macro_rules! methods {
    ($($name:ident $METHOD:ident),+) => {$(
        #[doc = concat!("Creates a `", stringify!($METHOD), "` route with the access requirement `users`.")]
        pub fn $name<H: Handler<R, I, A>, R: 'static, I, A, U>(
            path: &'static str,
            users: U,
            handler: H,
            summary: &'static str,
        ) -> Route<R, U> {
            route(Method::$METHOD, path, users, handler, summary)
        }
    )+};
}

methods!(get GET, post POST, put PUT, patch PATCH, delete DELETE);

/// Builds a router for `routes`. `admit` checks a route's access requirement and converts the request to `R`.
pub fn router<R, U, Admitted>(
    routes: impl IntoIterator<Item = Route<R, U>>,
    admit: impl Fn(Request, U) -> Admitted + Clone + Send + Sync + 'static,
) -> Router
where
    R: Send + 'static,
    U: Clone + Send + Sync + 'static,
    Admitted: Future<Output = Result<R, Failure>> + Send + 'static,
{
    let router = routes.into_iter().fold(
        Router::new(),
        |router, Route { method, path, users, erased_handler, .. }| {
            let admit = admit.clone();
            let handler = move |request: Request| {
                let admitted = admit(request, users.clone());
                let erased_handler = erased_handler.clone();
                async move { erased_handler(admitted.await?).await }
            };
            router.route(path, on(filter(method), handler))
        },
    );
    router.method_not_allowed_fallback(not_allowed)
}

fn filter(method: Method) -> MethodFilter {
    method.try_into().expect("routes have standard methods")
}

async fn not_allowed(method: Method) -> Failure {
    Failure::invalid(format!("this route does not support {method}")).status(StatusCode::METHOD_NOT_ALLOWED)
}
