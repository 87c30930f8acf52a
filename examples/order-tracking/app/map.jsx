/** The drawing of the town. */
import { BLOCK, COLUMNS, KITCHEN, ROWS } from "../simulation/town.js";

const PARKS = ["1 3", "2 3", "5 1", "6 6", "3 7"];
const RIVER =
  "M-400 600 C-100 640 100 560 250 548 S450 570 560 500 700 430 1200 450";
/** Blocks are drawn beyond the town's edge, for windows of any shape. */
const MARGIN = 4;
/** Ways to fill a block with houses, as x, y, width and height. */
const HOUSES = [
  [
    [14, 14, 32, 44],
    [52, 14, 34, 26],
    [52, 46, 34, 40],
    [14, 64, 32, 22],
  ],
  [
    [14, 14, 72, 24],
    [14, 44, 26, 42],
    [46, 62, 40, 24],
  ],
  [
    [14, 14, 22, 72],
    [42, 14, 44, 32],
    [42, 52, 44, 34],
  ],
  [
    [14, 14, 44, 30],
    [64, 14, 22, 52],
    [14, 50, 26, 36],
    [46, 72, 40, 14],
  ],
];
const TREES = [
  [28, 30, 9],
  [44, 24, 6],
  [70, 40, 10],
  [34, 68, 8],
  [64, 72, 7],
];

const streets = (count) =>
  Array.from({ length: count + 2 * MARGIN }, (_, index) => index - MARGIN);

function Block({ column, row }) {
  const transform = `translate(${column * BLOCK} ${row * BLOCK})`;
  if (PARKS.includes(`${column} ${row}`)) {
    return (
      <g transform={transform} className="park">
        <rect width={BLOCK} height={BLOCK} />
        {TREES.map(([x, y, r]) => (
          <circle key={x} cx={x} cy={y} r={r} />
        ))}
      </g>
    );
  }
  const houses =
    HOUSES[
      Math.abs(column * 7 + row * row * 3 + column * row + row) % HOUSES.length
    ];
  return (
    <g transform={transform} className="houses">
      {houses.map(([x, y, width, height], index) => (
        <rect key={index} {...{ x, y, width, height }} rx="3" />
      ))}
    </g>
  );
}

const GROUND = (
  <g>
    {streets(COLUMNS).map((column) =>
      streets(ROWS).map((row) => <Block key={row} column={column} row={row} />),
    )}
    <path className="bank" d={RIVER} />
    <path className="river" d={RIVER} />
    {streets(COLUMNS).map((column) => (
      <path
        key={column}
        className="street"
        d={`M${column * BLOCK} -999V1999`}
      />
    ))}
    {streets(ROWS).map((row) => (
      <path key={row} className="street" d={`M-999 ${row * BLOCK}H1999`} />
    ))}
  </g>
);

export function Place({ x, y, label, kind = "home" }) {
  return (
    <g className={`place ${kind}`} transform={`translate(${x} ${y})`}>
      <rect x="-17" y="-17" width="34" height="34" rx="9" />
      <path
        d={
          kind === "home"
            ? "M-8 8V-2L0-9 8-2V8H3V2H-3V8Z"
            : "M-10-1H10A10 10 0 0 1-10-1ZM-5-10H-3V-4H-5ZM-1-11H1V-4H-1ZM3-10H5V-4H3Z"
        }
      />
      <text y="38">{label}</text>
    </g>
  );
}

export function TownMap({ children }) {
  return (
    <svg
      className="map"
      viewBox={`0 0 ${COLUMNS * BLOCK} ${ROWS * BLOCK}`}
      role="img"
      aria-label="The town"
    >
      {GROUND}
      <Place {...KITCHEN} label="Corner Kitchen" kind="kitchen" />
      {children}
    </svg>
  );
}
