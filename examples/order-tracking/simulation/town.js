/** The town, in the units of its map, and the people who live there. */

export const BLOCK = 100;
export const COLUMNS = 8;
export const ROWS = 8;

export const KITCHEN = { x: 400, y: 300 };

export const HOMES = {
  Ada: { x: 700, y: 700 },
  Grace: { x: 100, y: 200 },
  Linus: { x: 200, y: 700 },
};

/** These couriers work by themselves. */
export const BOTS = ["Kai", "Mia", "Noor"];

/** You can sign in as any of these. */
export const PEOPLE = {
  customer: Object.keys(HOMES),
  courier: ["Sam", "Tess"],
  dispatcher: ["Dana"],
};

export const MENU = ["Ramen", "Falafel", "Margherita", "Pad thai"];
