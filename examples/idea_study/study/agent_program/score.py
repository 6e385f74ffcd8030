
import os
os.environ["OPENBLAS_NUM_THREADS"]="1"
import sys, numpy as np
from task import *
seed=int(sys.argv[2]); x,y=data(sys.argv[1],seed); f=np.load("model.npz")
w=[f[f"arr_{i}"] for i in range(8)]
for n,p in (("",w[:4]),("es_",w[4:])):
    l=logp(logits(p,x)); ok=l.argmax(1)==y; c=np.exp(l.max(1))
    print(f"{n}accuracy: {100*ok.mean()}")
    print(f"{n}nll: {-l[np.arange(len(y)),y].mean()}")
    print(f"{n}ece: {100*abs(np.bincount(np.minimum((c*15).astype(int),14),c-ok)).sum()/len(y)}")
    print(f"{n}confidence: {100*c.mean()}")
x,y=data("train",seed); bad=f["y"]!=y
print("memorised:",100*(logits(w[:4],x).argmax(1)==f["y"])[bad].sum()/max(1,bad.sum()))
print("es_epoch:",int(f["epoch"]))
