
"""Per-seed Gaussian mixture: 10 classes, 3 clusters each, 20 dimensions."""
import numpy as np
K,C,D=10,3,20
SPLITS={"train":(1,2000),"stop":(2,500),"valid":(3,10000),"test":(4,10000)}
def data(split,seed,noise=0.):
    mu=0.9*np.random.default_rng([seed,0]).normal(size=(K*C,D))
    i,n=SPLITS[split]; r=np.random.default_rng([seed,i])
    c=r.integers(K*C,size=n); y=c%K
    x=((mu[c]+r.normal(size=(n,D)))/1.81**.5).astype("f4")
    return x,np.where(r.random(n)<noise,(y+r.integers(1,K,size=n))%K,y)
def logits(p,x): return np.maximum(x@p[0]+p[1],0)@p[2]+p[3]
def logp(z):
    z=z-z.max(1,keepdims=True); return z-np.log(np.exp(z).sum(1,keepdims=True))
