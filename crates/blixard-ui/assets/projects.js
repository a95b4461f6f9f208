// Names with a project, and the field that chooses one. The VM `web` of project `shop` is named `web.shop`.

import { choice } from "./actions.js";
import { request } from "./api.js";
import { DEFAULT_PROJECT, loadProjects, may } from "./state.js";

/** Attributes of an input for the name of a VM or volume. */
export const NAME = {
  pattern: "[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?(\\.[a-z0-9\\-]+)?",
  title: "Up to 63 lower-case letters, digits and -",
};

/** Returns the name as it is meant in a project. A name that ends with a project stays. @type {(name: string, project?: string) => string} */
export const inProject = (name, project = DEFAULT_PROJECT) =>
  !name || name.includes(".") || project === DEFAULT_PROJECT ? name : `${name}.${project}`;

/** Loads the names of the projects in which the user is an operator. It is empty if that is only `default`. */
export async function loadOwnProjects() {
  const names = (await loadProjects()).map((view) => view.definition.name).filter((name) => may("operator", name));
  return names.every((name) => name === DEFAULT_PROJECT) ? [] : names;
}

/** Describes the choice of a project, unless there are none. @type {(names: string[], selected?: string) => Content} */
export const projectChoice = (names, selected) => names.length > 0 && choice("Project", "project", names, selected);

/**
 * Returns the name that a project has for an image of a list. The list of an admin has the images of all projects.
 * @type {(project: string, name: string, listed: Api["ImageView"][]) => Promise<string>}
 */
export async function imageNameIn(project, name, listed) {
  const image = listed.find((image) => image.name === name);
  if (!image || listed.every((image) => !image.projects?.length)) return name;
  const own = (await request("GET /v1/images", undefined, undefined, project)).find(({ id }) => id === image.id);
  if (!own) throw new Error(`The image ${name} belongs to another project than ${project}.`);
  return own.name;
}
