# Prices for `litefs cost --prices FILE`, without tax. A GB is 1,000,000,000 bytes.
# Unmarked prices are from the vendor's own page. (S): from a secondary source. (?): not verified.
date: 2026-12-21
currency: USD
platform: Fly.io

# A month of a machine that always runs, in Amsterdam. (S): copies of 2026-07-17 and 2026-09-08, and
# two without a date for `performance`. A reservation for a year costs 40 % less.
machines:
  - {name: shared-1x-256mb, cpus: 1, memory-mb: 256, month: 2.02}
  - {name: shared-1x-512mb, cpus: 1, memory-mb: 512, month: 3.32}
  - {name: shared-1x-1gb, cpus: 1, memory-mb: 1024, month: 5.92}
  - {name: shared-1x-2gb, cpus: 1, memory-mb: 2048, month: 11.11}
  - {name: shared-2x-512mb, cpus: 2, memory-mb: 512, month: 4.04}
  - {name: shared-2x-1gb, cpus: 2, memory-mb: 1024, month: 6.64}
  - {name: shared-2x-2gb, cpus: 2, memory-mb: 2048, month: 11.83}
  - {name: shared-2x-4gb, cpus: 2, memory-mb: 4096, month: 22.22}
  - {name: shared-4x-1gb, cpus: 4, memory-mb: 1024, month: 8.08}
  - {name: shared-4x-2gb, cpus: 4, memory-mb: 2048, month: 13.27}
  - {name: shared-4x-4gb, cpus: 4, memory-mb: 4096, month: 23.66}
  - {name: shared-4x-8gb, cpus: 4, memory-mb: 8192, month: 44.44}
  - {name: performance-1x-2gb, cpus: 1, memory-mb: 2048, month: 32.19}
  - {name: performance-1x-4gb, cpus: 1, memory-mb: 4096, month: 42.55}
  - {name: performance-1x-8gb, cpus: 1, memory-mb: 8192, month: 63.5}   # extrapolated
  - {name: performance-2x-4gb, cpus: 2, memory-mb: 4096, month: 64.39}
  - {name: performance-2x-8gb, cpus: 2, memory-mb: 8192, month: 85}     # extrapolated

# Machines cost so many times as much in these regions: syd and bom (S), and sjc from the vendor's
# examples. Other regions count as 1, and lie between 0.96 and 1.56 (?).
machine-factors: {syd: 0.96, sjc: 1.15, bom: 1.56}

# A month of a stopped machine whose root disk has 1 GB, and of a GB of a volume. Read 2026-08-07.
stopped-machine: 0.15
volume-gb: 0.15

# A GB that is sent to another region, and to the internet. Read 2026-08-07. Traffic within a region
# is free. The sender's zone counts (?). A region that is not listed counts as the first zone.
# Organizations from before 2024-07-18 pay `internet-gb` between regions, unless they have switched.
zones:
  - name: North America and Europe
    regions: [iad, fra, sjc, lhr, ams, cdg, arn, ord, dfw, ewr, lax, yyz]
    between-regions-gb: 0.006
    internet-gb: 0.02
  - name: Asia-Pacific, Oceania and South America
    regions: [sin, syd, nrt, gru]
    between-regions-gb: 0.015
    internet-gb: 0.04
  - name: Africa and India
    regions: [jnb, bom]
    between-regions-gb: 0.05
    internet-gb: 0.12

# Stores for the backup. `free` is the allowance of a month, which a whole account shares.
stores:
  # S3 Standard in Virginia, 2026-10-28 (S). A stored GB costs 0.0245 in Frankfurt.
  - name: s3
    stored-gb: {price: 0.023}
    thousand-writes: {price: 0.005}
    thousand-reads: {price: 0.0004}
    downloaded-gb: {price: 0.09, free: 100}
  # Cloudflare R2. The date of the vendor's page is unknown.
  - name: r2
    stored-gb: {price: 0.015, free: 10}
    thousand-writes: {price: 0.0045, free: 1000}
    thousand-reads: {price: 0.00036, free: 10000}
    downloaded-gb: {price: 0}
  # Tigris, 2026-06-20 (S).
  - name: tigris
    stored-gb: {price: 0.02, free: 5}
    thousand-writes: {price: 0.005}
    thousand-reads: {price: 0.0005}
    downloaded-gb: {price: 0}
