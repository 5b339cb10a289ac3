// Experimental. Reads the rANS streams of docs/spec/format.md 4.3 that use an alias table.
// Whatever the bytes are, it emits the given number of symbols and takes beats up to `in_last`, so
// damage cannot stall it or its neighbors. hardware/README.md has the ports and the table.
module ans_decoder #(
    parameter int LANES = 8  // 1, 2, 4 or 8
) (
    input logic clk,
    input logic reset,

    input  logic        table_valid,
    output logic        table_ready,
    input  logic [ 3:0] table_address,
    input  logic [49:0] table_data,

    input  logic        start_valid,
    output logic        start_ready,
    input  logic [23:0] start_symbols,

    input  logic                in_valid,
    output logic                in_ready,
    input  logic [16*LANES-1:0] in_data,
    input  logic [         4:0] in_bytes,
    input  logic                in_last,

    output logic               out_valid,
    input  logic               out_ready,
    output logic [4*LANES-1:0] out_symbols,
    output logic               out_last,

    output logic done,
    output logic error
);
  localparam logic [1:0] IDLE = 0, STATES = 1, DECODE = 2, DRAIN = 3;
  localparam int BITS = $clog2(2 * LANES);

  logic [ 1:0] phase;
  logic [23:0] left;  // symbols
  logic [ 4:0] loaded;  // states
  logic start, step, ended, misaligned;
  logic [BITS:0] count, needed;  // words

  assign table_ready = phase == IDLE;
  assign start_ready = phase == IDLE;
  assign start = start_valid && start_ready;
  assign out_valid = phase == DECODE && (count >= needed || ended);
  assign out_last = phase == DECODE && left <= 24'(LANES);
  assign step = phase == STATES ? count >= needed || ended : out_valid && out_ready;

  (* mem2reg *) logic [12:0] frequencies[16];
  (* mem2reg *) logic [36:0] buckets[16];

  always_ff @(posedge clk) begin
    if (table_valid && table_ready) begin
      frequencies[table_address] <= table_data[12:0];
      buckets[table_address] <= table_data[49:13];
    end
  end

  logic [LANES-1:0] active, will_refill, invalid;
  logic [BITS*LANES-1:0] offsets;
  logic [16*LANES-1:0] words;
  logic [32*LANES-1:0] buffer;

  for (genvar i = 0; i < LANES; i++) begin : lanes
    logic [3:0] bucket_index, frequency_index;
    logic [31:0] first_state;
    logic [30:0] next_state;

    // The states open the stream, so each group of them fills the buffer from its start.
    assign first_state = buffer[32*i+:32];
    assign invalid[i] = phase == STATES ? first_state[31] || first_state[30:15] == 0
                                        : left <= 24'(i + 32) && next_state != 31'h8000;

    ans_decode_lane #(
        .STATES(32 / LANES)
    ) lane (
        .clk,
        .step,
        .load(phase == STATES),
        .first_state(first_state[30:0]),
        .bucket_index,
        .bucket(buckets[bucket_index]),
        .frequency_index,
        .frequency(frequencies[frequency_index]),
        .symbol(out_symbols[4*i+:4]),
        .will_refill(will_refill[i]),
        .word(words[16*i+:16]),
        .next_state
    );
  end

  // Each step prepares the next: which lanes have a symbol, and which words they take. Counting
  // those in the step that takes them would be the longest path by far.
  logic [23:0] symbols;
  logic [5:0] capped;  // no comparison below tells larger numbers of symbols apart
  logic [4:0] skipped;  // a multiple of LANES
  logic will_load;
  logic [LANES-1:0] next_active;
  logic [BITS*LANES-1:0] next_offsets;
  logic [BITS:0] takers;

  assign symbols = phase == IDLE ? start_symbols : left;
  assign capped = {symbols[23:5] != 0, symbols[4:0]};
  assign skipped = phase == IDLE ? 5'd0 : phase == STATES ? loaded + 5'(LANES) : 5'(LANES);
  assign will_load = phase == IDLE || (phase == STATES && loaded != 5'(32 - LANES));

  always_comb begin
    takers = 0;
    for (int i = 0; i < LANES; i++) begin
      next_active[i] = capped > (6'(skipped) | 6'(i));
      next_offsets[BITS*i+:BITS] = takers[BITS-1:0];
      takers += (BITS + 1)'(next_active[i] && (will_load || will_refill[i]));
    end
  end

  always_ff @(posedge clk) begin
    if (phase == IDLE || step) begin
      {active, offsets} <= {next_active, next_offsets};
      needed <= will_load ? takers << 1 : takers;
    end
  end

  ans_word_reader #(
      .LANES(LANES)
  ) reader (
      .clk,
      .reset,
      .start,
      .in_valid,
      .in_ready,
      .in_data,
      .in_bytes,
      .in_last,
      .ended,
      .misaligned,
      .count,
      .buffer,
      .offsets,
      .words,
      .taken(phase == DRAIN ? count : step ? needed : '0)
  );

  always_ff @(posedge clk) begin
    done <= 0;
    if (reset) begin
      phase <= IDLE;
      error <= 0;
    end else if (start) begin
      phase  <= start_symbols == 0 ? DRAIN : STATES;
      left   <= start_symbols;
      loaded <= 0;
      error  <= 0;
    end else if (step) begin
      if (count < needed || (active & invalid) != 0) error <= 1;
      if (phase == STATES) begin
        loaded <= loaded + 5'(LANES);
        if (loaded == 5'(32 - LANES)) phase <= DECODE;
      end else begin
        left <= left - 24'(LANES);
        if (out_last) phase <= DRAIN;
      end
    end else if (phase == DRAIN) begin
      if (count != 0 || misaligned) error <= 1;
      if (ended) phase <= IDLE;
      done <= ended;
    end
  end
endmodule
