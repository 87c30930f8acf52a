/** Stands in for `navigator.geolocation`. */
import { BLOCK, COLUMNS, ROWS } from "./town.js";

const INTERVAL_MS = 200;
const STEP = 10;

/**
 * Reports `{ x, y, time }` five times a second, along the streets to the
 * crossing that `goal` returns, or else at random. Returns a function that
 * stops it.
 */
export function watchPosition(onPosition, goal = () => undefined) {
  const place = randomCrossing();
  let detour = randomCrossing();
  const timer = setInterval(() => {
    if (isAt(place, detour)) detour = randomCrossing();
    stepTowards(place, goal() ?? detour);
    onPosition({ ...place, time: Date.now() });
  }, INTERVAL_MS);
  return () => clearInterval(timer);
}

export function isAt(place, goal) {
  return place.x === goal.x && place.y === goal.y;
}

function stepTowards(place, goal) {
  const isOnCrossStreet = place.y % BLOCK === 0;
  if (isOnCrossStreet && place.x !== goal.x) {
    place.x += STEP * Math.sign(goal.x - place.x);
  } else {
    place.y += STEP * Math.sign(goal.y - place.y);
  }
}

function randomCrossing() {
  const street = (count) =>
    BLOCK * (1 + Math.floor(Math.random() * (count - 1)));
  return { x: street(COLUMNS), y: street(ROWS) };
}
