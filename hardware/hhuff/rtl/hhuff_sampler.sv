// Delays the exponents by a short queue, and gives them the choice of a predictor and a table.
//
// A tensor's first choice is made from the values that fill the queue, one value per cycle. After
// that, each window of 512 groups yields the choice for the next: one value in 65 of its first 400
// groups is sampled, and the selector works during the others. Windows run on from chunk to chunk.
// All of this is counted in values, so neither stalls nor LANES change the choices.
module hhuff_sampler #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,   // between chunks
    input logic forget,  // between tensors

    input  logic               in_valid,
    output logic               in_ready,
    input  logic [8*LANES-1:0] in_exponents,
    input  logic [        3:0] in_count,
    input  logic               in_last,

    output logic               out_valid,
    input  logic               out_ready,
    output logic [8*LANES-1:0] out_exponents,
    output logic [        3:0] out_count,
    output logic               out_last,
    output logic [       14:0] out_choice      // as in hhuff_selector
);
  localparam int LOOKAHEAD = 160, DEPTH = LOOKAHEAD / LANES;
  localparam logic [8:0] SAMPLED_GROUPS = 400;
  localparam logic [2:0] MASK = 3'(LANES - 1);

  logic [8*LOOKAHEAD-1:0] queue;
  logic [DEPTH-1:0] filled;
  logic looks_ahead, begun, flushing, sampling, busy;
  logic [8:0] group;  // in the window
  logic [4:0] place;  // of lane 0 in the group
  logic [2:0] turn;  // the lane to sample while looking ahead
  logic moves, visits, takes, ends_group, fills_queue;

  assign moves = out_ready && !(busy && sampling);
  assign visits = moves && in_valid && !flushing;
  assign in_ready = moves && !flushing && (!looks_ahead || turn == MASK);
  assign takes = in_valid && in_ready;
  assign ends_group = in_last ? place != 0 || in_count != 0 : place == 5'(-LANES);
  assign fills_queue = !in_last && filled[DEPTH-2];

  assign out_valid = filled[DEPTH-1] && (flushing || in_valid) && !(busy && sampling);
  assign out_exponents = queue[8*LOOKAHEAD-1-:8*LANES];
  assign out_last = !filled[DEPTH-2];

  logic [2:0] lane;
  logic [7:0] last_mean, held_mean, mean;
  logic [8*LANES-1:0] neighbors;
  logic [14:0] best, saved;
  logic is_due, has_value, samples, selects;

  hhuff_group_mean #(LANES) groups (
      .clk, .step(takes), .starts_group(place == 0), .bytes(in_exponents), .mean(last_mean)
  );

  assign mean = place != 0 ? held_mean : begun ? last_mean : in_exponents[7:0];
  assign neighbors = (8 * LANES)'({in_exponents, queue[8*LANES-1-:8]});
  assign lane = looks_ahead ? turn : group[3:1] & MASK;
  assign is_due = sampling && {group[0], place} == (group[6:1] & ~6'(MASK));
  // A chunk's first value has no neighbor.
  assign has_value = (begun || lane != 0) && (!in_last || 4'(lane) < in_count);
  assign samples = visits && has_value && (looks_ahead || is_due);
  assign selects = takes && (!looks_ahead ? ends_group && group == SAMPLED_GROUPS - 1
                             : in_last ? begun || in_count != 0 : fills_queue);
  assign out_choice = sampling ? best : saved;

  hhuff_selector selector (
      .exponent(in_exponents[8*lane+:8]), .previous(neighbors[8*lane+:8]),
      .is_first(looks_ahead), .*
  );

  always_ff @(posedge clk) begin
    if (takes || (moves && flushing)) begin
      queue  <= {queue[8*(LOOKAHEAD-LANES)-1:0], in_exponents};
      filled <= {filled[DEPTH-2:0], takes};
    end
    if (visits) turn <= (turn + 3'd1) & MASK;
    if (sampling) saved <= best;
    if (takes) begin
      {begun, flushing, out_count, held_mean} <= {1'b1, in_last, in_count, mean};
      place <= place + 5'(LANES);
      if (fills_queue) looks_ahead <= 0;
      if (ends_group) begin
        group <= group + 9'd1;
        sampling <= group < SAMPLED_GROUPS - 1 || group == '1;
      end
    end
    if (clear) {filled, begun, flushing, place, turn} <= 0;
    if (forget || (clear && looks_ahead)) {looks_ahead, sampling, group} <= {2'b11, 9'd0};
  end
endmodule
