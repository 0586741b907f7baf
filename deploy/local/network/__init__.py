"""A virtual network for drills: one network namespace per host, and two switches per site.

      a1   a2   a3   e1   ca           each wired to both switches and the management host
       |\\  //|\\  //|\\  //|\\  /|
      [sa1] ------------- [sa2]        two switches, a cable between them
          `------. .------'
                [ra]------ ra-rb ------[rb]       the sites' routers; site b is as site a
                 | `- ra-rw -[rw]- rb-rw -' |     [rw]: the witness, with e3 and cw
                 `--- ra-rt -[rt]- rb-rt ---'     [rt]: the terminals' side, with `terminals`

The layout follows the topology, with addresses from 198.18.0.0/15. Routes are static and never
transit the witness, the terminals' side or the management host, so cutting the inter-site link
partitions the sites. A host prefers its first switch and uses the second when that link is down. A
switch that cannot reach a host forwards to the other switch. Each host also has one address per
switch number, routed only through those switches, so two connections reveal which switch works.

The management host runs the process that built the network. It has a direct link to every host,
which faults do not affect, and it forwards nothing.
"""
