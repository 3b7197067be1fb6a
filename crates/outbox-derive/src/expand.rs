//! Generates the `Event` implementation.

use proc_macro2::TokenStream;
use quote::quote;
use syn::spanned::Spanned as _;
use syn::{DeriveInput, GenericArgument, Path, PathArguments, Result, Type, WherePredicate, parse_quote_spanned};

use crate::decode;
use crate::input::{self, Case, Declared, Field, Input, Kind};

/// Generates the output of the macro: the implementations of `Event` and `Decode`.
pub(crate) fn event(item: &DeriveInput) -> Result<TokenStream> {
    let input = input::parse(item)?;

    let event = implement(item, &input);
    let decode = decode::implement(item, &input);
    Ok(quote!(#event #decode))
}

fn implement(item: &DeriveInput, input: &Input) -> TokenStream {
    let name = &item.ident;
    let core = &input.core;

    let mut generics = item.generics.clone();
    for case in &input.cases {
        generics.make_where_clause().predicates.extend(bounds(item, case, core));
    }
    let (impl_generics, type_generics, where_clause) = generics.split_for_impl();

    let methods = Method::ALL.map(|method| implement_method(method, input));
    quote! {
        #[automatically_derived]
        impl #impl_generics #core::Event for #name #type_generics #where_clause { #(#methods)* }
    }
}

/// A method of the `Event` trait.
#[derive(Clone, Copy)]
enum Method {
    AggregateType,
    AggregateId,
    EventType,
    Payload,
    Headers,
    EventId,
}

impl Method {
    const ALL: [Self; 6] =
        [Self::AggregateType, Self::AggregateId, Self::EventType, Self::Payload, Self::Headers, Self::EventId];

    fn name(self) -> TokenStream {
        match self {
            Self::AggregateType => quote!(aggregate_type),
            Self::AggregateId => quote!(aggregate_id),
            Self::EventType => quote!(event_type),
            Self::Payload => quote!(payload),
            Self::Headers => quote!(headers),
            Self::EventId => quote!(event_id),
        }
    }

    fn return_type(self, core: &Path) -> TokenStream {
        match self {
            Self::AggregateType | Self::AggregateId | Self::EventType => quote!(::std::borrow::Cow<'_, str>),
            Self::Payload => quote!(::std::result::Result<#core::Payload, #core::PayloadError>),
            Self::Headers => quote!(#core::Headers),
            Self::EventId => quote!(::std::option::Option<#core::EventId>),
        }
    }
}

/// Generates a method whose body is a `match` with one arm for each struct or enum variant.
fn implement_method(method: Method, input: &Input) -> TokenStream {
    let name = method.name();
    let return_type = method.return_type(&input.core);
    let arms = input.cases.iter().map(|case| match &case.kind {
        Kind::Transparent(field) => transparent_arm(method, &case.path, field, &input.core),
        Kind::Declared(declared) => declared_arm(method, &case.path, declared, &input.core),
    });

    quote!(fn #name(&self) -> #return_type { match self { #(#arms,)* } })
}

/// Generates an arm that calls the same method on the field.
fn transparent_arm(method: Method, path: &Path, field: &Field, core: &Path) -> TokenStream {
    let name = method.name();
    let event = pointee(field.ty);
    arm_with_field(path, field, quote!(<#event as #core::Event>::#name(__field)))
}

/// Generates an arm that returns what the attributes declare.
fn declared_arm(method: Method, path: &Path, declared: &Declared, core: &Path) -> TokenStream {
    let Declared { aggregate_type, event_type, aggregate_id, event_id, headers } = declared;
    let converted = quote!(::std::convert::Into::into(::std::clone::Clone::clone(__field)));

    match method {
        Method::AggregateType => arm(path, quote!(::std::borrow::Cow::Borrowed(#aggregate_type))),
        Method::AggregateId => {
            let text = quote!(::std::string::ToString::to_string(__field));
            arm_with_field(path, aggregate_id, quote!(::std::borrow::Cow::Owned(#text)))
        }
        Method::EventType => arm(path, quote!(::std::borrow::Cow::Borrowed(#event_type))),
        Method::Payload => arm(path, quote!(#core::Payload::json(self))),
        Method::Headers => match headers {
            Some(field) => arm_with_field(path, field, converted),
            None => arm(path, quote!(#core::Headers::new())),
        },
        Method::EventId => match event_id {
            Some(field) => arm_with_field(path, field, quote!(::std::option::Option::Some(#converted))),
            None => arm(path, quote!(::std::option::Option::None)),
        },
    }
}

fn arm(path: &Path, value: TokenStream) -> TokenStream {
    quote!(#path { .. } => #value)
}

/// Generates an arm in which `value` can refer to the field as `__field`.
fn arm_with_field(path: &Path, field: &Field, value: TokenStream) -> TokenStream {
    let member = &field.member;
    quote!(#path { #member: __field, .. } => #value)
}

/// Returns the trait bounds that the generated code needs for one struct or enum variant.
///
/// The bounds on `Serialize` and `Event` are higher-ranked, so a type that cannot be serialized simply does not
/// implement the trait instead of failing to compile.
fn bounds(item: &DeriveInput, case: &Case, core: &Path) -> Vec<WherePredicate> {
    match &case.kind {
        Kind::Transparent(field) => {
            let event = pointee(field.ty);
            vec![parse_quote_spanned!(event.span()=> for<'__any> #event: #core::Event)]
        }
        Kind::Declared(declared) => {
            let serialize = parse_quote_spanned!(item.ident.span()=> for<'__any> Self: #core::unstable::Serialize);
            let display = field_bound(&declared.aggregate_id, quote!(::std::fmt::Display));

            let mut bounds = vec![serialize, display];
            if let Some(field) = &declared.event_id {
                bounds.push(field_bound(field, quote!(::std::clone::Clone + ::std::convert::Into<#core::EventId>)));
            }
            if let Some(field) = &declared.headers {
                bounds.push(field_bound(field, quote!(::std::clone::Clone + ::std::convert::Into<#core::Headers>)));
            }
            bounds
        }
    }
}

/// Requires `traits` of the field's type. If they are not implemented, the compiler points at that type.
fn field_bound(field: &Field, traits: TokenStream) -> WherePredicate {
    let ty = field.ty;
    parse_quote_spanned!(ty.span()=> #ty: #traits)
}

/// Returns the type inside any references, `Box` and `Arc`, because those wrappers do not implement `Event`. The
/// generated code reaches the inner value through deref coercion.
fn pointee(ty: &Type) -> &Type {
    if let Type::Reference(reference) = ty {
        pointee(&reference.elem)
    } else if let Type::Path(path) = ty
        && let Some(last) = path.path.segments.last()
        && (last.ident == "Box" || last.ident == "Arc")
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(inner)) = arguments.args.first()
    {
        pointee(inner)
    } else {
        ty
    }
}
