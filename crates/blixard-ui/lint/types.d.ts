// Types that the pages share. `schema.d.ts` is generated from the OpenAPI document.

import type { components, paths } from "./schema";

type Method = "get" | "put" | "post" | "delete";
type RoutesOf<P extends keyof paths> = {
  [M in Method]: paths[P][M] extends { responses: unknown } ? `${Uppercase<M>} ${P}` : never;
}[Method];
type Operation<R> = R extends `${infer M} ${infer P extends keyof paths}`
  ? paths[P][Lowercase<M> & keyof paths[P]]
  : never;
type Given<T> = [NonNullable<T>] extends [never] ? unknown : NonNullable<T>;
/** Paths such as `hardware.tpm` to the properties of an object, through its lists. */
type Paths<T> = T extends (infer Item)[]
  ? Paths<Item>
  : T extends object
    ? { [K in keyof T & string]-?: K | `${K}.${Paths<NonNullable<T[K]>>}` }[keyof T & string]
    : never;

declare global {
  type Api = components["schemas"];
  type Vm = Api["VmView"];
  type Host = Api["NodeView"];
  type Definition = Api["VmDefinition"];
  type DefinitionPath = Paths<Definition>;
  type Role = Api["ClientRole"];

  /** Method and path of a request, such as `GET /v1/vms/{name}`. */
  type Route = { [P in keyof paths]: RoutesOf<P> }[keyof paths];
  type ParametersOf<R> =
    Operation<R> extends { parameters: { path?: infer P; query?: infer Q } } ? Given<P> & Given<Q> & object : never;
  type BodyOf<R> =
    Operation<R> extends { requestBody: { content: infer C } }
      ? C extends { "application/json": infer B }
        ? B
        : string
      : undefined;
  type AnswerOf<R> =
    Operation<R> extends { responses: { 200: { content: { "application/json": infer A } } } } ? A : never;

  /** Description of an element, from `h`. */
  type Described = { tag: string; key: unknown; attributes: Record<string, unknown>; children: Content[] };
  type Content = Described | Node | string | number | false | null | undefined | Content[];
  type Failure = Error & { kind?: string; code?: Api["ErrorCode"]; parts?: Api["FaultParts"] | null };
  type Resource<T> = { value: T | undefined; error: Failure | null };
  /** Starts the loads of a page, and returns a function that describes its content. */
  type Page = (signal: AbortSignal, ...parts: string[]) => () => Content;
  type Tab = (signal: AbortSignal, name: string) => (vm: Vm) => Content;
  /** Title, the value that sorts, and the content if it is not that value. A column without a value has buttons. */
  type Column<T> = [string, ((row: T) => string | number | null | undefined) | null, ((row: T) => Content)?];
  /** Values of a form by their names. A switch that is off has none. */
  type Values = Record<string, string>;
  type Action<T = unknown> = {
    /** Command line that does the same. */
    command: string;
    /** Sends the requests. `say` shows how far they are. */
    run: (say: (content: Content) => void) => Promise<T>;
    /** Text for a success. */
    done?: Content;
    /** Returns the text for a success that needs attention, in place of `done`. */
    warning?: (answer: T) => Content;
    /** True if one node can carry it out, without a majority. */
    worksAlone?: boolean;
    /** Action that the notice of a success offers. */
    undo?: Action;
    /** Content that replaces the form after a success. */
    result?: (answer: T) => Content;
    /** Warnings that follow from the fields alone, so that they show before the form is complete. */
    notes?: Content;
    /** Asks the node what the action would do. */
    check?: () => Promise<Content>;
    /** Asks the node which protections the action ends. The action runs only after the form has shown these sentences. */
    losses?: () => Promise<string[]>;
    /** Label of the form's button, if the chosen values destroy data. */
    destructiveLabel?: string;
    /** Least role. The default is operator. */
    role?: Role;
    /** Project in which that role suffices. */
    project?: string;
  };
}
