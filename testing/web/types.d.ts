// The types of the web UI. Those of the API are generated from docs/openapi.json.

import type { components, paths } from "./openapi.js";

type Method = "get" | "put" | "post" | "delete";
type Operation<R> = R extends `${infer M} ${infer P extends keyof paths}` ? paths[P][Lowercase<M> & Method] : never;
type Present<T> = [NonNullable<T>] extends [never] ? unknown : NonNullable<T>;
type Json<T> = T extends { content: { "application/json": infer Body } } ? Body : unknown;

declare global {
  type Api = components["schemas"];

  /** A method and a path of the API, such as `"GET /volumes/{name}"`. */
  type Route = {
    [P in keyof paths]: { [M in Method]-?: undefined extends paths[P][M] ? never : `${Uppercase<M>} ${P}` }[Method];
  }[keyof paths];

  /** The parameters of a route's path and query, and the fields of its body. */
  type Arguments<R> = Operation<R> extends { parameters: { path?: infer Path; query?: infer Query }; requestBody?: infer Body }
    ? Present<Path> & Present<Query> & Json<Present<Body>>
    : never;

  type Reply<R> = R extends "GET /events" ? LogEvent[] : Operation<R> extends { responses: { 200: infer Done } } ? Json<Done> : null;

  /** An entry of the event log, with the fields that the web UI reads. */
  interface LogEvent {
    sequence: number;
    time: string;
    event: string;
    words: string;
    copied_from?: { head: string };
    volume?: string | null;
    /** The new name of a volume that was renamed. */
    name?: string;
    domain?: string;
    group?: string;
    initiator?: string | null;
    address?: string;
    tenant?: string;
    party?: { initiator: string; address?: string };
    by?: { initiator?: string; token?: string; certificate?: string; domain?: string } | null;
  }

  /** What an element can contain. Strings and numbers become text. */
  type Content = Node | string | number | false | null | undefined | Content[];

  type Tone = "good" | "warn" | "bad" | "busy" | "quiet";

  /** The words of a command line, without `ringfence`. Empty ones are left out. */
  type Words = string | number | false | null | undefined | Words[];

  type Form = import("./files/form.js").Form;

  /** A change, as its dialog presents it. */
  interface Action {
    title: string;
    /** The role that it needs. The default is `operate`. */
    role?: Api["TokenRole"];
    /** What it will do. */
    says: Content[];
    fields?: Content;
    submit: string;
    /** It destroys something, or takes access away. */
    danger?: boolean;
    /** A name that must be typed first. */
    confirm?: string;
    /** The command lines that do the same. */
    commands: (form: Form) => Words[];
    /** Makes the change. The dialog stays open to show what it returns, and closes if that is nothing. */
    run: (form: Form, progress: (text: string) => void) => Promise<Content | void>;
  }

  interface Column<Row> {
    title: string;
    cell: (row: Row) => Content;
    /** The value to sort by. */
    by?: (row: Row) => string | number;
    numeric?: boolean;
    /** The first click on its title sorts in descending order. */
    greatestFirst?: boolean;
  }

  interface Table<Row> {
    /** Its name in the URL, and for screen readers. */
    name: string;
    rows: Row[];
    key: (row: Row) => string;
    columns: Column<Row>[];
    /** The title of the column to sort by at first, after a `-` for descending order. */
    sortedBy?: string;
    /** The text that a search looks in. */
    text?: (row: Row) => string;
    filters?: Record<string, (row: Row) => boolean>;
    actions?: (row: Row) => Content;
    empty: Content;
  }
}
