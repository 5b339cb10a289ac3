// Experimental. Writes the rANS streams of docs/spec/format.md 4.3 that use an alias table.
// Like the library it works backwards: beats of symbols enter last first, and beats of the stream
// leave last first. hardware/README.md describes the ports and the table.
module ans_encoder #(
    parameter int LANES = 8  // 1, 2, 4 or 8
) (
    input logic clk,
    input logic reset,

    input  logic        table_valid,
    output logic        table_ready,
    input  logic [ 5:0] table_address,
    input  logic [49:0] table_data,

    input  logic        start_valid,
    output logic        start_ready,
    input  logic [23:0] start_symbols,

    input  logic               in_valid,
    output logic               in_ready,
    input  logic [4*LANES-1:0] in_symbols,

    output logic                out_valid,
    input  logic                out_ready,
    output logic [16*LANES-1:0] out_data,
    output logic [         4:0] out_bytes,
    output logic                out_last,

    output logic done,
    output logic error
);
  localparam logic [1:0] IDLE = 0, CODE = 1, STATES = 2, DRAIN = 3;
  localparam logic [23:0] LANE_MASK = 24'(LANES - 1);

  logic [ 1:0] phase;
  logic [23:0] index;  // of the last symbol that is not yet coded
  logic [ 5:0] half;  // a group of states leaves in two cycles, the upper half first
  logic start, room;

  assign table_ready = phase == IDLE;
  assign start_ready = phase == IDLE;
  assign start = start_valid && start_ready;
  assign in_ready = phase == CODE && room;

  (* mem2reg *) logic [49:0] entries[16];
  logic [12*32-1:0] firsts, distances;  // by bit, so that a simulator handles all runs in one word

  always_ff @(posedge clk) begin
    if (table_valid && table_ready) begin
      if (table_address[5]) entries[table_address[3:0]] <= table_data;
      for (int i = 0; i < 32; i++) begin
        if (table_address == 6'(i)) begin
          for (int b = 0; b < 12; b++) begin
            firsts[32*b+i] <= table_data[b];
            distances[32*b+i] <= table_data[12+b];
          end
        end
      end
    end
  end

  logic code, flush;
  logic [LANES-1:0] coded, emits, absent, word_valid;
  logic [32*LANES-1:0] states;
  logic [16*LANES-1:0] words;

  assign code  = in_valid && in_ready;
  assign flush = phase == STATES && room;

  for (genvar i = 0; i < LANES; i++) begin : lanes
    ans_encode_lane #(
        .STATES(32 / LANES)
    ) lane (
        .clk,
        .clear(start),
        .step(code || (flush && !half[0])),
        .active((index & LANE_MASK) + 24'd1 > 24'(i)),
        .entry(entries[in_symbols[4*i+:4]]),
        .firsts,
        .distances,
        .state(states[32*i+:32]),
        .coded(coded[i]),
        .emits(emits[i]),
        .absent(absent[i])
    );

    // A stream of fewer than 32 symbols holds only the states that coded one.
    assign word_valid[i] = phase == CODE ? emits[i] : half[0] ? coded[(LANES+i)/2] : coded[i/2];
    assign words[16*i+:16] =
        phase == CODE ? states[32*i+:16] : half[0] ? states[16*(LANES+i)+:16] : states[16*i+:16];
  end

  ans_word_writer #(
      .LANES(LANES)
  ) writer (
      .clk,
      .reset,
      .room,
      .push(code || flush),
      .word_valid,
      .words,
      .drain(phase == DRAIN),
      .out_valid,
      .out_ready,
      .out_data,
      .out_bytes,
      .out_last
  );

  always_ff @(posedge clk) begin
    done <= 0;
    if (reset) begin
      phase <= IDLE;
      error <= 0;
    end else if (start) begin
      phase <= start_symbols == 0 ? DRAIN : CODE;
      index <= start_symbols - 24'd1;
      half  <= 6'(64 / LANES - 1);
      error <= 0;
    end else if (code) begin
      index <= (index | LANE_MASK) - 24'(LANES);
      if (index <= LANE_MASK) phase <= STATES;
      if (absent != 0) error <= 1;
    end else if (flush) begin
      half <= half - 6'd1;
      if (half == 0) phase <= DRAIN;
    end else if (out_last && out_ready) begin
      phase <= IDLE;
      done  <= 1;
    end
  end
endmodule
